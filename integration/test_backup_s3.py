"""Backups in a real S3-compatible server, SeaweedFS, which runs on loopback."""

import json
import subprocess
from pathlib import Path

import boto3
import pytest
import structlog
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from allsource.cli.control.ports import free_ports
from allsource.config.load import load_settings
from integration.deploy.tools import tool, wait_for
from tests.support.backups import Site, events_of
from tests.support.s3 import KEY, SECRET, use_endpoint
from tests.support.trading import command, running

BUCKET = "backups"


@pytest.fixture
def s3(tmp_path, monkeypatch):
    """A client of a new server with one bucket. The environment leads boto3 to this server alone."""
    weed, folder = tool("weed"), tmp_path / "weed"
    folder.mkdir()
    names = [f"{part}.port{kind}" for part in ("master", "volume", "filer", "s3") for kind in ("", ".grpc")]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    use_endpoint(monkeypatch, f"http://127.0.0.1:{ports['s3.port']}", folder)
    user = {"name": "test", "credentials": [{"accessKey": KEY, "secretKey": SECRET}], "actions": ["Admin"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    options = {
        **ports,
        "dir": folder,
        "ip": "127.0.0.1",
        "ip.bind": "127.0.0.1",
        "master.telemetry": "false",
        "master.volumeSizeLimitMB": 16,
        "volume.max": 32,
        "volume.minFreeSpace": 0,
        "filer.localSocket": "filer.sock",
        "s3": "true",
        "s3.config": "s3.json",
        "s3.localSocket": "s3.sock",
        "s3.port.iceberg": 0,
    }
    line = [weed, "server", *(f"-{name}={value}" for name, value in options.items())]
    client = boto3.Session().client("s3", config=Config(retries={"total_max_attempts": 1}))

    def is_writable():
        assert server.poll() is None, (folder / "log").read_text()
        try:
            if not client.list_buckets()["Buckets"]:
                client.create_bucket(Bucket=BUCKET)
            return client.put_object(Bucket=BUCKET, Key="shop-2/segments/other", Body=b"not ours")
        except BotoCoreError, ClientError:
            return False

    with (
        (folder / "log").open("w") as log,
        subprocess.Popen(line, cwd=folder, stdout=log, stderr=log) as server,
    ):
        try:
            wait_for(is_writable, "SeaweedFS")
            yield client
        finally:
            server.kill()
            for port in ports.values():  # no option moves these sockets
                for path in Path("/tmp").glob(f"seaweedfs-*-grpc-{port}.sock"):
                    path.unlink()
            client.close()


def keys(s3):
    return {one["Key"] for one in s3.list_objects_v2(Bucket=BUCKET)["Contents"]}


async def test_a_cluster_is_backed_up_to_s3_and_restored(s3, tmp_path, capsys, monkeypatch):
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    site = Site(tmp_path, capsys)
    site.dest = f"s3://{BUCKET}/shop/"
    s3.put_bucket_versioning(Bucket=BUCKET, VersioningConfiguration={"Status": "Enabled"})
    async with running(load_settings(site.old)) as nodes, nodes.client() as site.client:
        taken = []
        for options in ((), ("--full",), ()):
            await site.fill(10)
            status, said = await command("backup", site.dest, "--config", site.old, *options)
            assert status == 0
            taken.append(said)
        events = await events_of(site.client)
    assert [one["copied_bytes"] == one["size_bytes"] for one in taken] == [True, True, False]

    prune = "backup", "prune", site.dest, "--keep=1", "--yes"
    assert site.command(*prune, "--dry-run")[1]["retained"]["versions"] == 4
    upload = {"Bucket": BUCKET, "Key": "shop/segments/being-copied"}
    upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
    status, said = site.command(*prune)
    assert status == 0, said
    assert (said["files"], said["may_hold_deleted"]) == (4, True)
    assert said["retained"] == {
        "versions": 4,
        "size_bytes": said["size_bytes"],
        "uploads": 1,
        "unknown": [],
    }
    s3.abort_multipart_upload(**upload)
    said = site.command(*prune, "--purge-versions")[1]
    assert (said["purged_versions"], said["may_hold_deleted"]) == (4, False)
    assert [one["id"] for one in site.command("backup", "list", site.dest)[1]["backups"]] == [
        taken[2]["id"]
    ]
    assert "shop-2/segments/other" in keys(s3)
    assert site.command("backup", "verify", site.dest)[0] == 0
    assert await site.restored() == events

    flipped, missing = sorted(key for key in keys(s3) if key.startswith("shop/segments/"))[:2]
    content = bytearray(s3.get_object(Bucket=BUCKET, Key=flipped)["Body"].read())
    content[-1] ^= 1
    s3.put_object(Bucket=BUCKET, Key=flipped, Body=bytes(content))
    assert "[corrupt]" in site.restore()[1]
    s3.delete_object(Bucket=BUCKET, Key=missing)
    status, said = site.command("backup", "verify", site.dest)
    assert (status, len(said["backups"][0]["faults"])) == (1, 2)

    status, said = site.command("backup", "list", "s3://no-such-bucket")
    assert (status, "NoSuchBucket" in said) == (1, True)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "mistyped")
    status, said = site.command("backup", "list", site.dest)
    assert (status, "SignatureDoesNotMatch" in said) == (1, True)
