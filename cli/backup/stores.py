"""The files at a backup's destination: a directory, or a prefix in an S3 bucket.

A name is `FOLDER/FILE`. All calls block, may be made from several threads, and raise `OSError`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Protocol

from allsource.cli.atomic_file import NewFile, put
from allsource.storage.files.durable import DIRECTORY_MODE, FILE_MODE, fsync_directory
from allsource.storage.model.errors import InvalidRequest

S3 = "s3://"


class Store(Protocol):
    """Named files."""

    def sizes(self, folder: str) -> dict[str, int]:
        """The size of each file in a folder, by name."""
        ...

    def read(self, name: str) -> bytes:
        """Raises `FileNotFoundError` if there is no such file."""
        ...

    def write(self, name: str, content: bytes) -> None:
        """Create or replace a file, atomically and durably."""
        ...

    def remove(self, name: str) -> None:
        """Remove a file if it exists."""
        ...


def open_store(destination: str) -> Store:
    """The store at a path or an `s3://` URL. Nothing is created. Raises `InvalidRequest`."""
    if destination.startswith(S3):
        bucket, _, prefix = destination.removeprefix(S3).partition("/")
        if bucket:
            return Bucket(bucket, prefix.strip("/"))
    elif destination and "://" not in destination and not destination.startswith("s3:"):
        return Directory(Path(destination))
    raise InvalidRequest(f"{destination!r} is neither a directory nor a URL like s3://BUCKET/PREFIX")


class Directory:
    """A `Store` in a directory, whose files only the current user can read."""

    def __init__(self, path: Path) -> None:
        if path.exists() and not path.is_dir():
            raise InvalidRequest(f"{path} is not a directory")
        if (path / "FORMAT").exists():
            raise InvalidRequest(
                f"{path} is a data directory or a checkpoint; backups need a directory of their own"
            )
        self._path = path

    def sizes(self, folder: str) -> dict[str, int]:
        sizes = {}
        with suppress(FileNotFoundError), os.scandir(self._path / folder) as files:
            for file in files:
                with suppress(FileNotFoundError):  # another process has just renamed or removed it
                    sizes[f"{folder}/{file.name}"] = file.stat().st_size
        return sizes

    def read(self, name: str) -> bytes:
        return (self._path / name).read_bytes()

    def write(self, name: str, content: bytes) -> None:
        path = self._path / name
        if not path.parent.exists():
            for directory in (self._path, path.parent):
                directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
                fsync_directory(directory.parent)
        put(NewFile(path, content, FILE_MODE))

    def remove(self, name: str) -> None:
        (self._path / name).unlink(missing_ok=True)


class Bucket:
    """A `Store` in S3. boto3 finds the credentials and the endpoint, and retries failed requests."""

    def __init__(self, bucket: str, prefix: str) -> None:
        try:
            import boto3
        except ImportError:
            raise InvalidRequest(
                "backups in S3 need the package boto3, which the extra `s3` installs: pip install boto3"
            ) from None
        self._bucket = bucket
        self._prefix = f"{prefix}/" if prefix else ""
        with self._errors(""):
            self._client = boto3.Session().client("s3")

    def sizes(self, folder: str) -> dict[str, int]:
        with self._errors(folder):
            pages = self._client.get_paginator("list_objects_v2").paginate(
                Bucket=self._bucket, Prefix=f"{self._prefix}{folder}/"
            )
            return {
                item["Key"].removeprefix(self._prefix): item["Size"]
                for page in pages
                for item in page.get("Contents", ())
            }

    def read(self, name: str) -> bytes:
        with self._errors(name):
            return bytes(
                self._client.get_object(Bucket=self._bucket, Key=self._prefix + name)["Body"].read()
            )

    def write(self, name: str, content: bytes) -> None:
        with self._errors(name):
            self._client.put_object(Bucket=self._bucket, Key=self._prefix + name, Body=content)

    def remove(self, name: str) -> None:
        with self._errors(name):
            self._client.delete_object(Bucket=self._bucket, Key=self._prefix + name)

    @contextmanager
    def _errors(self, name: str) -> Iterator[None]:
        from botocore.exceptions import BotoCoreError, ClientError

        url = f"{S3}{self._bucket}/{self._prefix}{name}"
        try:
            yield
        except (BotoCoreError, ClientError, ValueError) as error:  # the last: an invalid endpoint
            if isinstance(error, ClientError) and error.response["Error"].get("Code") == "NoSuchKey":
                raise FileNotFoundError(f"{url} does not exist") from None
            raise OSError(
                f"cannot use {url}: {error}. Check that the bucket exists, and check the credentials and"
                " the endpoint ($AWS_PROFILE, $AWS_ACCESS_KEY_ID, $AWS_ENDPOINT_URL)"
            ) from None
