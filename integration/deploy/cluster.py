"""The Kubernetes cluster that a test may use, and its namespace there.

Only the `VARIABLES` can name an existing cluster. Helm and kubectl never see the user's environment, home
directory or current context.
"""

import json
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from integration.deploy.chart import NAMESPACE
from integration.deploy.tools import DEPLOY, attempt, run, tied, tool, wait_for

VARIABLES = ("ALLSOURCE_TEST_KUBECONFIG", "ALLSOURCE_TEST_CONTEXT", "ALLSOURCE_TEST_IMAGE")
PATIENCE_S = 600
"""For a step in which pods start or stop."""
TIMEOUT = f"--timeout={PATIENCE_S}s"
RESTRICTED = {"pod-security.kubernetes.io/enforce": "restricted"}
DESCRIBE = """
    kubectl get pods,pvc,jobs,events
    for pod in $(kubectl get pods -o name); do kubectl logs $pod --all-containers --prefix --tail=40; done
"""


class RefusedError(Exception):
    """The test must not use this cluster."""


class Target(NamedTuple):
    kubeconfig: Path
    context: str
    image: str
    """As REPOSITORY:TAG."""


def named_target(environment: Mapping[str, str]) -> Target | None:
    """The cluster that the variables name, or None if none of them is set."""
    missing = [name for name in VARIABLES if not environment.get(name)]
    if len(missing) == len(VARIABLES):
        return None
    if missing:
        raise RefusedError(f"to name a cluster, also set {' and '.join(missing)}")
    file, context, image = (environment[name] for name in VARIABLES)
    repository, _, tag = image.rpartition(":")
    if not repository or not tag or "/" in tag or "@" in image:
        raise RefusedError(f"{VARIABLES[2]} must have the form REPOSITORY:TAG, but is {image}")
    try:
        config = yaml.safe_load(Path(file).read_text())
        cluster = {one["name"]: one["context"] for one in config["contexts"]}[context]["cluster"]
        server = {one["name"]: one["cluster"] for one in config["clusters"]}[cluster]["server"]
    except OSError as error:
        raise RefusedError(f"cannot read {VARIABLES[0]}: {error}") from None
    except KeyError, TypeError, yaml.YAMLError:
        server = None
    if not server:  # kubectl would try a default address
        raise RefusedError(f"{file} has no context {context} with a server")
    return Target(Path(file).resolve(), context, image)


class Cluster:
    """Runs commands whose `kubectl` and `helm` reach only the target. `helm install` also gets `values`,
    below those of its command line."""

    def __init__(
        self, target: Target, home: Path, values: dict[str, Any], enter: Sequence[str] = ()
    ) -> None:
        self.home, self.image = home, target.image
        repository, _, tag = target.image.rpartition(":")
        (home / "bin").mkdir(parents=True)
        (home / "values.json").write_text(json.dumps(values | {"image": {"tag": tag}}))
        more = shlex.quote(f"--values={home}/values.json")
        for name, option, first in (
            ("kubectl", "--context", ""),
            ("helm", "--kube-context", f'[ "$1" != install ] || {{ shift; set -- install {more} "$@"; }}'),
        ):
            where = [f"--kubeconfig={target.kubeconfig}", f"{option}={target.context}", f"-n={NAMESPACE}"]
            script = home / "bin" / name
            command = shlex.join(map(str, tied(*enter, tool(name), *where)))
            script.write_text(f'#!/bin/sh\n{first}\nexec {command} "$@"\n')
            script.chmod(0o700)
        search = f"{home}/bin:{Path(sys.executable).parent}:/usr/bin:/bin"
        self.env = {"HOME": str(home), "PATH": search, "IMAGE": repository}
        (home / "deploy").symlink_to(DEPLOY)

    def shell(self, script: str) -> str:
        """Run it in the home directory, which has the chart where a checkout has it."""
        return run(*tied("bash", "-ec", script), cwd=self.home, env=self.env, timeout=2 * PATIENCE_S)

    def kubectl(self, *arguments: str, **options: Any) -> str:
        return run("kubectl", *arguments, env=self.env, timeout=2 * PATIENCE_S, **options)

    def get(self, *arguments: str) -> Any:
        """An object or a list, or None if there is no such object."""
        return json.loads(self.kubectl("get", *arguments, "--ignore-not-found", "--output=json") or "null")

    def create(self, kind: str, name: str, spec: Any, **metadata: Any) -> Any:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, **metadata}, "spec": spec}
        return json.loads(self.kubectl("create", "-f-", "--output=json", input=json.dumps(manifest)))

    @contextmanager
    def namespace(self) -> Iterator[None]:
        """Create the namespace, which enforces the restricted Pod Security Standard, and delete it."""
        if self.get("namespace", NAMESPACE):
            raise RefusedError(
                f"the namespace {NAMESPACE} exists, and the test uses only one that it creates"
            )
        uid = self.create("Namespace", NAMESPACE, {}, labels=RESTRICTED)["metadata"]["uid"]
        try:
            self.kubectl("wait", "serviceaccount/default", "--for=create", TIMEOUT)  # pods need it
            yield
            assert self.get("namespace", NAMESPACE)["metadata"]["labels"].items() >= RESTRICTED.items()
        except Exception:
            print(attempt("sh", "-c", DESCRIBE, env=self.env).stdout)
            raise
        finally:
            if (found := self.get("namespace", NAMESPACE)) and found["metadata"]["uid"] == uid:
                self._delete_namespace()

    def _delete_namespace(self) -> None:
        """Kubernetes checks its progress only after half of the pods' grace period, or after a change."""
        self.kubectl("delete", "namespace", NAMESPACE, "--wait=false")
        wait_for(lambda: not self.kubectl("get", "pods", "--output=name"), "the pods to stop", PATIENCE_S)
        attempt(
            "kubectl", "annotate", "namespace", NAMESPACE, "pods=gone", env=self.env
        )  # it may be gone too
        self.kubectl("wait", "namespace", NAMESPACE, "--for=delete", TIMEOUT)
