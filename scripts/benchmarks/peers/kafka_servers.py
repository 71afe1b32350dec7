"""Three Kafka servers, each a broker and a controller, from the libraries in $KAFKA_HOME/libs."""

import asyncio
import json
import os
import re
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from allsource.cli.control.ports import LOOPBACK, free_ports
from scripts.benchmarks.peers.system import PEER_TOOLS, SERVERS, Servers, Unavailable, find_program

_CLUSTER_ID = "YWxsc291cmNlLXBlZXJzIQ"
_JVM = (
    "-Xms1G",
    "-Xmx1G",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
)
"""The heap and the collector of Kafka's own start script."""


class Brokers:
    def __init__(self) -> None:
        """Find Kafka and Java. Raises `Unavailable`."""
        libraries = Path(os.environ.get("KAFKA_HOME", "/opt/kafka"), "libs")
        jars = " ".join(jar.name for jar in libraries.glob("kafka_*.jar"))
        if not (version := re.search(r"-(\d+\.\d+)", jars)):
            raise Unavailable(f"$KAFKA_HOME/libs has no Kafka server: {PEER_TOOLS}")
        self.version = version[1]
        java = find_program("java", "apt install default-jre-headless")
        # A killed JVM would leave its performance data in /tmp.
        self._java = (java, "-XX:-UsePerfData", "-cp", libraries / "*")

    async def start(self, directory: Path, stack: AsyncExitStack) -> None:
        from confluent_kafka.admin import AdminClient

        self._directory, self._servers = directory, Servers(directory, stack)
        addresses = [f"{LOOPBACK}:{port}" for port in free_ports(2 * SERVERS)]
        self.addresses, controllers = ",".join(addresses[:SERVERS]), addresses[SERVERS:]
        configs = [directory / f"kafka{number}.properties" for number in range(SERVERS)]
        for number, config in enumerate(configs):
            settings = {
                "node.id": number,
                "process.roles": "broker,controller",
                "listeners": f"PLAINTEXT://{addresses[number]},CONTROLLER://{controllers[number]}",
                "controller.listener.names": "CONTROLLER",
                "controller.quorum.voters": ",".join(f"{n}@{one}" for n, one in enumerate(controllers)),
                "log.dirs": directory / config.stem,
                "auto.create.topics.enable": "false",
                "offsets.topic.num.partitions": 1,  # unused, and each partition costs the followers time
            }
            config.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
        tool = (*self._java, "-XX:TieredStopAtLevel=1", "kafka.tools.StorageTool", "format")
        await asyncio.gather(
            *(self._servers.run(one.stem, *tool, "-t", _CLUSTER_ID, "-c", one) for one in configs)
        )
        for config in configs:
            self._servers.start(config.stem, *self._java, *_JVM, "kafka.Kafka", config)
        self.client_settings = {
            "bootstrap.servers": self.addresses,
            "socket.nagle.disable": True,
            "reconnect.backoff.max.ms": 200,  # the default of 10 s would lengthen a failover
            "log_level": 0,
        }
        self._admin, self._has_killed = AdminClient(self.client_settings), False
        stack.callback(delattr, self, "_admin")  # ends its threads

        async def all_registered() -> bool:
            return len((await asyncio.to_thread(self._admin.list_topics, timeout=1)).brokers) == SERVERS

        await self._servers.until(all_registered, "the brokers", timeout_s=180)

    async def create_topic(self, name: str, partitions: int, settings: dict[str, str]) -> None:
        from confluent_kafka.admin import NewTopic

        topic = NewTopic(name, partitions, SERVERS, config=settings)
        await asyncio.wrap_future(self._admin.create_topics([topic])[name])

    async def delete_topic(self, name: str) -> None:
        """Not after a failover, which comes last: the client may wait for the killed broker."""
        if not self._has_killed:
            await asyncio.wrap_future(self._admin.delete_topics([name])[name])

    def kill_one(self) -> None:
        """Kill a broker that is not the active controller, whose loss would add a second election."""
        quorum = json.loads((self._directory / "kafka0/__cluster_metadata-0/quorum-state").read_text())
        self._has_killed = True
        self._servers.processes["kafka1" if quorum["leaderId"] == 0 else "kafka0"].kill()

    def cpu_ticks(self) -> tuple[int, int]:
        """The CPU time that the JIT compilers have used, and that of the whole servers."""

        def ticks(task: Path) -> int:
            user, system = (task / "stat").read_text().rpartition(")")[2].split()[11:13]
            return int(user) + int(system)

        servers, compiling = [Path(f"/proc/{one.pid}") for one in self._servers.processes.values()], 0
        for thread in [thread for server in servers for thread in (server / "task").iterdir()]:
            with suppress(OSError):  # it has ended
                compiling += ticks(thread) if "Compiler" in (thread / "comm").read_text() else 0
        return compiling, sum(map(ticks, servers))
