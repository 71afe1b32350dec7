"""Prometheus scrapes a node with TLS and users, as `docs/operating/monitoring.md` sets it up."""

import json
import re
import shlex
import subprocess
import sys
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import urlopen

import yaml

from allsource.cli.control.ports import free_ports
from integration.deploy.tools import run, tied, tool, wait_for
from tests.examples import fenced, page

ALLSOURCE = sys.executable, "-m", "allsource"


def has_a_ready_node(prometheus):
    try:
        with urlopen(f"http://{prometheus}/api/v1/query?query=allsource_ready==1", timeout=10) as response:
            return bool(json.load(response)["data"]["result"])
    except HTTPError as error:  # Prometheus is starting
        error.close()
        return False
    except OSError:
        return False


def test_the_documented_job_scrapes_a_deployed_node(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = page("operating/monitoring")
    run(*ALLSOURCE, "init", "--hosts", "127.0.0.11")
    ((add_user, token_file),) = re.findall(r"`allsource (users add .*?) > (\S+)`", text)
    Path(token_file).write_text(run(*ALLSOURCE, *shlex.split(add_user)))

    (member,) = yaml.safe_load(Path("allsource.yaml").read_text())["nodes"]
    (config,) = map(yaml.safe_load, fenced(text, "yaml"))
    config["scrape_configs"][0]["static_configs"][0]["targets"] = [f"127.0.0.11:{member['http_port']}"]
    Path("prometheus.yml").write_text(yaml.safe_dump(config | {"global": {"scrape_interval": "2s"}}))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    scrape = tied(
        tool("prometheus"),
        f"--web.listen-address={address}",
        "--config.file=prometheus.yml",
        "--storage.tsdb.path=samples",
    )
    with (
        subprocess.Popen(scrape) as prometheus,
        subprocess.Popen(tied(*ALLSOURCE, "node", "--id", "n1")) as node,
    ):
        try:
            wait_for(lambda: has_a_ready_node(address), "a scrape of the node")
        finally:
            prometheus.kill()
            node.kill()
