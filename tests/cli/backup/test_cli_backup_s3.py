"""Backups in a store that fails, archives and keeps versions as the vendors of S3 stores document it."""

import asyncio
import shutil
import ssl
import sys
import time
from contextlib import closing
from functools import cache
from itertools import count
from random import Random
from types import SimpleNamespace

import botocore.session
import pytest
import structlog
import trustme
from botocore.loaders import create_loader

from allsource.cli.app import run
from allsource.cli.backup import s3_client
from allsource.cli.backup.archive import Archive, open_store
from allsource.cli.backup.stores import Refused
from allsource.config.load import load_settings
from allsource.storage.model.errors import InvalidRequest
from allsource.storage.model.times import rfc3339
from tests.support.backups import Site, events_of, logs_in
from tests.support.s3 import FakeS3, Response, error, use_endpoint, xml
from tests.support.trading import PARTITIONS, running

pytestmark = pytest.mark.long

DEST = "s3://bucket/shop"
CONTENT = Random(1).randbytes(300_000)
DENIED = error(403, "AccessDenied")
EXPIRY = "2031-05-06T00:00:00"
TEMPORARY_COPY = {"x-amz-restore": 'ongoing-request="false", expiry-date="Tue, 06 May 2031 00:00:00 GMT"'}
_shared_loader = cache(create_loader)


@pytest.fixture
def s3(monkeypatch, tmp_path):
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())
    monkeypatch.setattr(s3_client, "FIRST_PAUSE_S", 0)
    monkeypatch.setattr(botocore.session, "create_loader", _shared_loader)  # most of a client's cost
    with closing(FakeS3()) as s3:
        use_endpoint(monkeypatch, s3.endpoint, tmp_path)
        yield s3


@pytest.fixture
def store(s3):
    s3.put("shop/segments/a", CONTENT)
    return open_store(DEST)


@pytest.fixture(scope="module")
def chains(tmp_path_factory):
    """The files of two full backups, and a time before both."""
    site = Site(tmp_path_factory.mktemp("chains"), None)

    async def take():
        async with running(load_settings(site.old)) as nodes, nodes.client() as site.client:
            await site.fill(12)
            return [(await site.backup(full=True)).manifest for _ in range(2)]

    before = rfc3339(time.time_ns() // 1000)
    old, new = asyncio.run(take())
    files = {f"shop/{path.relative_to(site.dest)}": content for path, content in site.files().items()}
    return SimpleNamespace(old=old, new=new, files=files, before=before)


@pytest.fixture
def site(s3, chains, tmp_path, capsys):
    """A site whose bucket holds `chains`."""
    for key, content in chains.files.items():
        s3.put(key, content)
    site = Site(tmp_path, capsys)
    site.dest = DEST
    return site


def keys_of(manifest):
    return [f"shop/{segment.name}" for segment in manifest.segments()]


def downloads(s3):
    return [request.key for request in s3.sent("GetObject") if "/segments/" in request.key]


# -- broken transfers


@pytest.mark.parametrize("ignores_ranges", [False, True])
def test_a_broken_download_continues(s3, store, ignores_ranges):
    def breaking(request, serve):
        response = serve(request._replace(headers={}) if ignores_ranges else request)
        return response._replace(sent_bytes=140_000) if len(s3.requests) < 3 else response

    s3.faults["GetObject"] = breaking
    assert store.read("segments/a") == CONTENT
    assert 70_000 < int(s3.requests[1].headers["range"].removeprefix("bytes=").rstrip("-")) <= 140_000


def test_a_download_that_makes_progress_is_not_given_up(s3, monkeypatch):
    monkeypatch.setenv("AWS_MAX_ATTEMPTS", "2")
    s3.put("shop/a", CONTENT)
    s3.faults["GetObject"] = lambda request, serve: serve(request)._replace(sent_bytes=70_000)
    assert open_store(DEST).read("a") == CONTENT
    s3.requests.clear()
    s3.faults["GetObject"] = lambda request, serve: serve(request)._replace(sent_bytes=0)
    with pytest.raises(OSError, match="connection"):
        open_store(DEST).read("a")
    assert len(s3.requests) == 2


def test_a_download_does_not_join_two_versions(s3, store):
    def replacing(request, serve):
        response = serve(request)._replace(sent_bytes=140_000)
        s3.put(request.key, CONTENT[::-1])
        s3.faults.clear()
        return response

    s3.faults["GetObject"] = replacing
    assert store.read("segments/a") == CONTENT[::-1]


def test_a_download_that_fails_its_checksum_is_repeated(s3, site):
    numbers = count()

    def damaging(request, serve):
        response = serve(request)
        return response if next(numbers) % 2 else response._replace(body=response.body[::-1])

    s3.faults["GetObject"] = damaging
    assert site.command("backup", "verify", DEST)[0] == 0


def test_a_bucket_records_damage_if_it_can_but_not_a_failed_download(s3, site, chains):
    key, verify = keys_of(chains.new)[0], ("backup", "verify", DEST)
    s3.fail("GetObject", error(503, "SlowDown"), key=key)
    assert (site.command(*verify)[0], states(site)) == (1, ["complete", "complete"])
    s3.faults.clear()
    s3.fail("PutObject", DENIED)
    status, said = site.command(*verify)
    assert (status, said["recorded"]) == (0, False)
    s3.put(key, chains.files[key][::-1])
    status, said = site.command(*verify)
    assert (status, said["recorded"]) == (1, False)
    s3.faults.clear()
    s3.fail("DeleteObject", DENIED)
    assert [site.command(*verify)[1]["recorded"] for _ in range(2)] == [True, True]
    assert states(site) == ["complete", "damaged"]
    assert site.command("backup", "prune", DEST, "--keep=1", "--yes")[1]["spared"] == [chains.old.id]


def test_a_restore_resumes_without_downloading_what_it_has_written(s3, site, chains):
    words, data = ("restore", DEST, "--into", site.new), site.new.parent / "n1"
    assert site.command(*words)[0] == 0
    logs, last = logs_in(data), keys_of(chains.new)[-1]
    shutil.rmtree(data)
    s3.fail("GetObject", error(503, "SlowDown"), key=last)
    status, said = site.command(*words)
    assert (status, f"--backup {chains.new.id}" in said) == (1, True)
    assert site.command("verify", "--data-dir", data)[0] == 1
    s3.faults.clear()
    s3.requests.clear()
    assert site.command(*words)[0] == 0
    assert (downloads(s3), logs_in(data)) == ([last], logs)


@pytest.mark.parametrize(
    "failure",
    [error(429, "TooManyRequests"), error(500, "InternalError"), error(400, "IncompleteBody"), None],
)
def test_a_failed_or_damaged_upload_is_repeated(s3, store, failure):
    def first_fails(request, serve):
        s3.faults.clear()
        return failure or serve(request._replace(body=request.body[::-1]))

    s3.faults["PutObject"] = first_fails
    store.write("segments/b", CONTENT)
    assert (len(s3.requests), s3.objects["shop/segments/b"].content) == (2, CONTENT)


@pytest.mark.parametrize(
    "page",
    [
        Response(body=b"<Result><IsTruncated>", sent_bytes=9),
        Response(body=b"<Result><IsTruncated>"),
        Response(body=b"<html>Please sign in</html>"),
        Response(),
    ],
)
def test_a_broken_listing_is_repeated_and_never_taken_as_complete(s3, store, page):
    for name in "bcdefg":
        s3.put(f"shop/segments/{name}", b"")
    s3.faults["ListObjectsV2"] = lambda request, serve: page if len(s3.requests) == 2 else serve(request)
    assert sorted(store.sizes("segments")) == [f"segments/{name}" for name in "abcdefg"]
    s3.fail("ListObjectsV2", page)
    with pytest.raises(OSError, match="ListObjectsV2"):
        store.sizes("segments")


def test_a_truncated_listing_without_a_next_page_is_an_error(s3, store):
    s3.fail("ListObjectsV2", Response(body=xml("Result", IsTruncated="true").encode()))
    with pytest.raises(OSError, match="next page"):
        store.sizes("segments")


# -- the differences between stores


def test_an_upload_over_tls_has_no_checksum_but_md5(s3, monkeypatch, tmp_path):
    authority, context = trustme.CA(), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    authority.issue_cert("127.0.0.1").configure_cert(context)
    authority.cert_pem.write_to_path(tmp_path / "ca.pem")
    with closing(FakeS3(context)) as secure:
        use_endpoint(monkeypatch, secure.endpoint, tmp_path)
        with pytest.raises(OSError, match="AWS_CA_BUNDLE"):
            open_store(DEST).sizes("segments")
        monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "ca.pem"))
        store = open_store(DEST)
        store.write("a", CONTENT)
        assert store.read("a") == CONTENT
    headers = str([request.headers for request in secure.requests]).lower()
    assert [word for word in ("checksum", "trailer", "chunked") if word in headers] == []


def test_removing_a_missing_object_is_not_an_error(s3, store):
    s3.fail("DeleteObject", error(404, "NoSuchKey"))
    store.remove("segments/b")
    assert len(s3.requests) == 1


def test_a_refusal_is_not_repeated_and_names_its_cause(s3, store):
    for response, cause in [
        (DENIED, "s3:PutObject"),
        (error(404, "NoSuchBucket"), "Create the bucket"),
        (error(403, "InvalidAccessKeyId"), "AWS_ACCESS_KEY_ID"),
        (error(403, "SignatureDoesNotMatch"), "secret key"),
        (error(403, "RequestTimeTooSkewed"), "clock"),
        (error(400, "InvalidRegionName"), "AWS_DEFAULT_REGION"),
        (error(403, "ObjectLockedByBucketPolicy"), "is locked"),
        (error(403, "RetentionPolicyNotMet"), "is locked"),
        (error(403, "AccessDenied", "Cannot upload files, storage cap exceeded."), "Raise"),
        (error(507, "XMinioStorageFull"), "full"),
    ]:
        s3.requests.clear()
        s3.fail("PutObject", response)
        with pytest.raises(Refused, match=cause) as refusal:
            store.write("a", b"")
        assert (len(s3.requests), "permission" in str(refusal.value)) == (1, response is DENIED)


def test_missing_credentials_and_a_missing_package_are_named(s3, monkeypatch):
    monkeypatch.delenv("AWS_ACCESS_KEY_ID")
    with pytest.raises(OSError, match="needs credentials"):
        open_store(DEST).sizes("segments")
    for module in ("bucket", "s3_client"):
        monkeypatch.delitem(sys.modules, f"allsource.cli.backup.{module}")
    monkeypatch.setitem(sys.modules, "boto3", None)
    with pytest.raises(InvalidRequest, match="pip install boto3"):
        open_store(DEST)


# -- archived objects


def archive(s3, keys, storage_class="GLACIER", *, is_readable=False, headers=None):
    for key in keys:
        stored = s3.objects[key]
        stored.storage_class, stored.is_readable, stored.headers = storage_class, is_readable, headers or {}


def states(site):
    return [backup["state"] for backup in site.command("backup", "list", DEST)[1]["backups"]]


@pytest.mark.parametrize(
    ("storage_class", "headers"),
    [
        ("GLACIER", {}),
        ("DEEP_ARCHIVE", {"x-amz-restore": 'ongoing-request="true"'}),
        ("INTELLIGENT_TIERING", {"x-amz-archive-status": "ARCHIVE_ACCESS"}),
    ],
)
def test_every_command_reports_archived_segments(s3, site, chains, storage_class, headers):
    keys = keys_of(chains.new)[-2:]
    names = [key.removeprefix("shop/") for key in keys]
    archive(s3, keys, storage_class, headers=headers)
    assert states(site) == ["complete", "archived"]
    assert list(site.command("backup", "list", DEST)[1]["archived"]) == names
    status, said = site.command("backup", "verify", DEST)
    assert status == 1
    assert [(one["faults"], one["archived"]) for one in said["backups"]] == [([], []), ([], names)]
    status, said = site.restore()
    assert (status, "2 archived files" in said, (site.new.parent / "n1").exists()) == (1, True, False)
    pruning = "backup", "prune", DEST, "--keep=1", "--yes"
    assert (site.command(*pruning)[0], len(states(site))) == (1, 2)
    assert site.command(*pruning, "--allow-archived")[1]["archived_files"] == 2


@pytest.mark.parametrize("storage_class", ["GLACIER_IR", "ARCHIVE", "INTELLIGENT_TIERING", "GLACIER"])
def test_a_readable_object_is_not_archived(s3, store, storage_class):
    archive(s3, ["shop/segments/a"], storage_class, is_readable=True)
    assert store.archived("segments", {"segments/a"}) == {}
    assert bool(downloads(s3)) == (storage_class == "GLACIER")


def test_a_temporary_copy_is_read_and_its_expiry_reported(s3, site, chains, capsys):
    archive(s3, keys_of(chains.new), is_readable=True, headers=TEMPORARY_COPY)
    assert states(site) == ["complete", "complete"]
    assert run(["backup", "verify", DEST]) == 0
    assert EXPIRY in capsys.readouterr().err
    status, said = site.restore()
    assert (status, [EXPIRY in warning for warning in said["warnings"]]) == (0, [True])


async def test_a_backup_does_not_build_on_archived_files_unless_asked(s3, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("allsource.cli.backup.command.run_loop", asyncio.run)  # a thread has no signals
    site = Site(tmp_path, capsys)
    site.dest = DEST

    async def backup(*options):
        words = "backup", DEST, "--config", site.old, *options
        status, said = await asyncio.to_thread(site.command, *words)
        assert status == 0, said
        return said["chain"] == said["id"], said["archived_files"]

    async with running(load_settings(site.old)) as nodes, nodes.client() as site.client:
        await site.fill(4)
        assert [await backup(), await backup()] == [(True, 0), (False, 0)]
        for is_readable, headers in ((False, {}), (True, TEMPORARY_COPY)):
            segments = [key for key in s3.objects if "/segments/" in key]
            archive(s3, segments, is_readable=is_readable, headers=headers)
            assert await backup("--allow-archived") == (False, PARTITIONS)
            assert await backup() == (True, 0)
        archive(s3, s3.objects)
        assert await backup() == (True, 0)
        events = await events_of(site.client)
    assert states(site) == ["archived"] * 6 + ["complete"]
    assert site.command("backup", "prune", DEST, "--keep=1", "--yes")[0] == 0
    assert len(s3.objects) == PARTITIONS + 2  # the manifest, and the time of its verification
    assert await site.restored() == events


# -- what outlives `prune`


def prune(site, chains, *options):
    """The exit status with --deleted-before, and the report on what the bucket retains."""
    status, said = site.command(
        "backup", "prune", DEST, "--keep=1", "--yes", "--deleted-before", chains.before, *options
    )
    assert (said["may_hold_deleted"], said["clean_before"] is None) == (bool(status), bool(status))
    return status, said["retained"]


def retained(versions=0, size_bytes=0, uploads=0):
    return {"versions": versions, "size_bytes": size_bytes, "uploads": uploads, "unknown": []}


@pytest.mark.parametrize(
    ("written", "pruned", "stays"),
    [("", "", False), ("", "Enabled", True), ("Enabled", "Suspended", True), ("", "Suspended", False)],
)
def test_prune_reports_the_versions_that_stay(s3, site, chains, capsys, written, pruned, stays):
    s3.objects.clear()
    s3.versioning = written
    for key, content in chains.files.items():
        s3.put(key, content)
    s3.versioning = pruned
    size = sum(segment.size for segment in chains.old.segments())
    expected = (1, retained(PARTITIONS, size)) if stays else (0, retained())
    for options in (["--dry-run"], [], []):
        assert prune(site, chains, *options) == expected
    assert run(["backup", "prune", DEST, "--keep=1"]) == 0
    assert ("noncurrent version" in capsys.readouterr().out) == stays


def test_purging_removes_only_the_versions_of_removed_segments(s3, site, chains):
    s3.versioning, kept = "Enabled", keys_of(chains.new)[0]
    s3.put(kept, chains.files[kept])
    for content in (b"old", b"new"):
        s3.put("shop/segments/notes.txt", content)
    del s3.objects["shop/segments/notes.txt"]
    assert prune(site, chains, "--purge-versions", "--dry-run") == (0, retained())
    assert prune(site, chains)[0] == 1
    assert site.command("backup", "prune", DEST, "--keep=1", "--purge-versions")[0] == 2
    assert prune(site, chains, "--purge-versions") == (0, retained())
    assert {key for key, _ in s3.noncurrent if "/segments/" in key} == {kept, "shop/segments/notes.txt"}
    assert site.command("backup", "verify", DEST)[0] == 0


def test_a_locked_file_stays_and_fails_the_command_but_the_others_go(s3, site, chains):
    locked = keys_of(chains.old)[0]
    s3.fail("DeleteObject", error(403, "ObjectLockedByBucketPolicy"), key=locked)
    status, said = site.command("backup", "prune", DEST, "--keep=1", "--yes")
    assert (status, locked in said) == (1, True)
    assert s3.objects.keys() & set(keys_of(chains.old)) == {locked}
    s3.faults.clear()
    assert site.command("backup", "prune", DEST, "--keep=1", "--yes")[1]["files"] == 1


@pytest.mark.parametrize("folder", ["backups", "segments"])
def test_prune_fails_if_the_store_still_lists_what_it_removed(s3, site, folder):
    s3.fail("DeleteObject", Response(204), key=folder)
    status, said = site.command("backup", "prune", DEST, "--keep=1", "--yes")
    assert (status, f"{folder}/" in said) == (1, True)
    assert site.command("backup", "verify", DEST)[0] == 0


@pytest.mark.parametrize(
    ("listing", "versioning", "is_known"),
    [
        (DENIED, DENIED, False),
        (DENIED, "Enabled", False),
        (DENIED, "", True),
        (error(501, "NotImplemented"), DENIED, True),
        (Response(body=xml("Result", IsTruncated="true", NextMarker="x").encode()), "Enabled", False),
    ],
)
def test_prune_says_when_it_cannot_find_out(s3, site, chains, listing, versioning, is_known):
    s3.fail("ListObjectVersions", listing)
    if versioning is DENIED:
        s3.fail("GetBucketVersioning", DENIED)
    else:
        s3.versioning = versioning
    status, report = prune(site, chains)
    assert (status, len(report["unknown"])) == ((0, 0) if is_known else (1, 1))
    assert Archive(DEST).ids() == [chains.new.id]
    assert site.command("backup", "prune", DEST, "--keep=1")[0] == 0
    assert site.command("backup", "prune", DEST, "--keep=1", "--purge-versions")[0] == status


def test_prune_reports_unfinished_uploads_and_soft_delete(s3, site, chains):
    s3.uploads = [*keys_of(chains.old), "another/segments/file"]
    nothing = Response(body=xml("Result", IsTruncated="false").encode())
    for like_minio_or_a_limited_key in (
        lambda request, serve: nothing if request.query["prefix"] else serve(request),
        lambda request, serve: serve(request) if request.query["prefix"] else DENIED,
    ):
        s3.faults["ListMultipartUploads"] = like_minio_or_a_limited_key
        assert prune(site, chains) == (1, retained(uploads=PARTITIONS))
    s3.fail("ListMultipartUploads", DENIED)
    google = (("X-GUploader-UploadID", "1"),)
    s3.faults["ListObjectsV2"] = lambda request, serve: serve(request)._replace(headers=google)
    uploads, soft_delete = prune(site, chains)[1]["unknown"]
    assert "s3:ListBucketMultipartUploads" in uploads
    assert "soft delete" in soft_delete
