# Three nodes on one machine, without TLS or users. See docs/operating/containers.md.

name: allsource

x-node: &node
  image: allsource:0.14.0
  pull_policy: never
  restart: unless-stopped
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  stop_grace_period: 30s
  ulimits:
    nofile: 65536
  environment:
    ALLSOURCE_CLUSTER_SECRET: ${ALLSOURCE_CLUSTER_SECRET:?put it in the file .env next to compose.yaml}
  configs:
    - {source: cluster, target: /etc/allsource/allsource.yaml}

# Each node takes its id from its host name. No service depends on another: the first start needs all three.
services:
  n1:
    <<: *node
    hostname: n1
    ports: ["127.0.0.1:8101:8101"]
    volumes: ["n1:/var/lib/allsource"]
  n2:
    <<: *node
    hostname: n2
    ports: ["127.0.0.1:8102:8101"]
    volumes: ["n2:/var/lib/allsource"]
  n3:
    <<: *node
    hostname: n3
    ports: ["127.0.0.1:8103:8101"]
    volumes: ["n3:/var/lib/allsource"]

configs:
  cluster:
    file: ./allsource.yaml

volumes:
  n1:
  n2:
  n3:
