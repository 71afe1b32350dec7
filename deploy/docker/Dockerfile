# An allsource node. See docs/operating/containers.md. From the top of the checkout:
#
#   docker build -f deploy/docker/Dockerfile -t allsource:0.14.0 .

# Both stages use one base image, because the compiled wheel fits one Python version and one C library.
ARG BASE=python:3.14-slim

FROM ${BASE} AS build
RUN apt-get update && apt-get install --yes --no-install-recommends gcc libc6-dev
WORKDIR /src
COPY . .
RUN scripts/wheel /wheels
RUN python -m venv /opt/allsource \
    && /opt/allsource/bin/pip install --no-deps --require-hashes \
        -r scripts/locks/runtime.lock -r scripts/locks/image.lock \
    && /opt/allsource/bin/pip install --no-deps /wheels/allsource-*.whl

FROM ${BASE}
RUN apt-get update \
    && apt-get install --yes --no-install-recommends tini \
    && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 10001 allsource \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/allsource --shell /usr/sbin/nologin allsource \
    && install -d -o 10001 -g 10001 -m 0700 /var/lib/allsource
COPY --from=build /opt/allsource /opt/allsource
COPY deploy/docker/healthcheck.py /opt/healthcheck.py
COPY deploy/docker/allsource.yaml /etc/allsource/allsource.yaml

ENV PATH=/opt/allsource/bin:/usr/local/bin:/usr/bin:/bin
ENV ALLSOURCE_CONFIG=/etc/allsource/allsource.yaml
# A container is restarted whatever its exit status, and an operator can enter it only while it runs.
ENV ALLSOURCE_WAIT_FOR_DISK_CHECK=true
# Numeric, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
WORKDIR /var/lib/allsource
VOLUME /var/lib/allsource
EXPOSE 7101 8101

HEALTHCHECK --interval=10s --timeout=10s --start-period=5m CMD ["python", "-I", "/opt/healthcheck.py"]
# The kernel discards a signal for which pid 1 has no handler, and a node installs its handlers only after
# its imports. Under tini, SIGTERM stops the node at any moment.
ENTRYPOINT ["tini", "--", "allsource"]
CMD ["node"]
