"""Writes the files of a new cluster: all of them or none, and never over an existing one."""

import os
import secrets
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import click

from allsource.cli.config_file import LOCAL_CONFIG, config_without_node, find_config
from allsource.cli.init.plan import USERS_FILE, Plan, config_text, local_plan
from allsource.cli.output import note
from allsource.cli.preflight import require_platform
from allsource.config.backends import BACKENDS
from allsource.config.load import load_settings
from allsource.storage.files.atomic import NewFile, put
from allsource.storage.files.durable import FILE_MODE
from allsource.storage.model.printable import pluralize

CERTIFICATE_DAYS = 365

_GITIGNORE = ".gitignore"


def create(plan: Plan, directory: Path, *, stores_token: bool = False) -> str:
    """Write the cluster's files, and return the first user's access token, or "" if it has no users.
    `stores_token` writes the token to `token_file` too.

    Raises `UsageError` if one of the files exists, and `OSError`.
    """
    config = directory / LOCAL_CONFIG
    paths = [config, *(directory / name for name in _security_files(plan))]
    paths += [directory / token_file(plan)] if stores_token else []
    _require_absent(paths, directory / data_directory(plan))
    new_directories = {parent for path in paths for parent in path.parents if not os.path.lexists(parent)}
    created: list[Path] = []
    try:
        directory.mkdir(parents=True, exist_ok=True)
        config.touch(FILE_MODE, exist_ok=False)  # of two concurrent commands, one fails here
        created = paths
        put(NewFile(config, config_text(plan).encode(), FILE_MODE))
        token = _secure(plan, config) if plan.user else ""
        if stores_token:
            put(NewFile(directory / token_file(plan), f"{token}\n".encode(), FILE_MODE))
        _ignore_in_git(plan, directory / _GITIGNORE)
    except BaseException:
        for path in created:
            with suppress(OSError):
                path.unlink()
        for path in sorted(new_directories, reverse=True):
            with suppress(OSError):
                path.rmdir()
        raise
    return token


def found_or_created_config() -> Path:
    """The default config file. If there is none, creates a local cluster in the current directory."""
    if (path := find_config()) is not None:
        return path
    backend = os.environ.get("ALLSOURCE__STORAGE__BACKEND", "")
    require_platform(BACKENDS.get(backend, BACKENDS["rocksdb"]))  # before the file is created
    plan = local_plan()
    create(plan, Path())
    note(
        f"allsource: created {LOCAL_CONFIG}: {pluralize(len(plan.nodes), 'node')} on this machine, with"
        f" their events in {data_directory(plan)}"
    )
    return LOCAL_CONFIG


@contextmanager
def found_or_temporary_config(given: Path | None, *, running: bool) -> Iterator[Path]:
    """The config file for a drill or benchmark: the given one, the default one, or else a temporary one for
    three local nodes. A cluster that is `running` must have a file."""
    if path := given or (config_without_node() if running else find_config()):
        yield path
        return
    with tempfile.TemporaryDirectory(prefix="allsource-config-") as directory:
        create(local_plan(), Path(directory))
        yield directory / LOCAL_CONFIG


def data_directory(plan: Plan) -> str:
    """The parent of the nodes' data directories, relative to the config file."""
    return f"data/{plan.name}"


def authority_directory(plan: Plan) -> str:
    """Where `allsource certs` looks for the CA keys, relative to the config file."""
    return f"authority/{plan.name}"


def token_file(plan: Plan) -> str:
    """Where the first user's token is if it cannot be shown, relative to the config file."""
    return f"{authority_directory(plan)}/first-user.token"


def _security_files(plan: Plan) -> list[str]:
    if not plan.user:
        return []
    keys = [f"{authority_directory(plan)}/{side}.key" for side in ("nodes", "clients")]
    return [USERS_FILE, *keys, *dict.fromkeys(name for node in plan.nodes for name in node.tls_files)]


def _require_absent(paths: list[Path], data: Path) -> None:
    for path in paths:
        if os.path.lexists(path):
            raise click.UsageError(
                f"{path} already exists, so nothing was changed. For another cluster, name another"
                " directory: allsource init DIR"
            )
    if data.is_dir() and any(data.iterdir()):
        raise click.UsageError(
            f"{data} holds the data of an earlier cluster, which a new cluster cannot open, so nothing was"
            f" changed. Restore its {LOCAL_CONFIG}, move the data away, or use another directory"
        )


def _secure(plan: Plan, config: Path) -> str:
    """Create the CAs, the node certificates and the first user. Returns the user's token."""
    # Imported here because `launch` and `drill` need none of these, and `cryptography` is slow to load.
    from allsource.cli.certs.making import Terms, make_missing
    from allsource.cli.certs.places import TlsPaths
    from allsource.cli.users.files import UsersFiles
    from allsource.cli.users.grants import grants_of
    from allsource.cluster.protocol.user_proof import SECRET_BYTES, AccessToken
    from allsource.node.admission.grants import ROLES
    from allsource.node.admission.users import User

    settings = load_settings(config, env={})  # the nodes' machines do not share this environment
    places = TlsPaths(config, settings, config.parent / authority_directory(plan))
    make_missing(places, Terms(datetime.now(UTC).replace(microsecond=0), CERTIFICATE_DAYS))
    token = AccessToken(plan.user, secrets.token_bytes(SECRET_BYTES))
    user = User(plan.user, (token.digest,), False, grants_of(ROLES, {}))
    users = UsersFiles(config, plan.name, (config.parent / USERS_FILE,))
    users.change(lambda document: document.with_user(user))
    return token.text


def _ignore_in_git(plan: Plan, path: Path) -> None:
    """Append the patterns that the file lacks."""
    patterns = [f"/{LOCAL_CONFIG}", f"/{data_directory(plan)}/"]
    if plan.user:
        patterns += [f"/{USERS_FILE}", "/authority/", "/certs/*.key"]
    before = path.read_bytes() if path.exists() else b""
    missing = [line for line in map(str.encode, patterns) if line not in before.splitlines()]
    if missing:
        with path.open("ab") as file:
            file.write(
                b"\n".join([*([b""] if before else []), b"# allsource: secrets and data", *missing, b""])
            )
