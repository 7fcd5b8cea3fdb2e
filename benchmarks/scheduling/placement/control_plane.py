"""Runs etcd, kube-apiserver, the stock kube-scheduler, and the chart's scheduler with the extender, all on loopback."""

import json
import os
import re
import secrets
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from pinfold.commands.scheduler_extender import DEFAULT_PORT
from pinfold.support.kube.access import AccessError, ConnectionSettings
from pinfold.support.kube.client import HTTPClient
from release.chart import EXAMPLES, render
from tests.e2e import packages
from tests.harness.ports import reserve_port
from tests.harness.waiting import wait_until
from tests.support.kube.servers import certificate

STOCK, PINFOLD = "default-scheduler", "pinfold"
PODS = "/api/v1/namespaces/default/pods"
TOPOLOGIES = "/apis/topology.node.k8s.io/v1alpha2/noderesourcetopologies"
MERGE, APPLY = "application/merge-patch+json", "application/apply-patch+yaml"
_LIMIT = 64 << 20
_DELETE_SECONDS = 120.0  # one request deletes hundreds of pods, one after the other


class ControlPlane:
    """The programs of a control plane. The chart's scheduler and the extender have only the chart's permissions."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self._directory, self._stack, self._local = directory, stack, threading.local()
        self._certificate, self._key = certificate(directory)
        self._tokens = {user: secrets.token_hex(16) for user in ("admin", PINFOLD)}
        (directory / "token").write_text(self._tokens["admin"])
        self._port, self.extender_port = reserve_port(), reserve_port()
        self.access = ConnectionSettings(f"https://127.0.0.1:{self._port}", self._certificate, directory / "token")
        self._serving = (
            "--bind-address=127.0.0.1",
            f"--tls-cert-file={self._certificate}",
            f"--tls-private-key-file={self._key}",
        )
        self._scheduler_ports = {STOCK: reserve_port(), PINFOLD: reserve_port()}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def call(self, method: str, path: str, body: object = None, kind: str = "application/json", **query: str) -> Any:
        """Send a request to the API server as an administrator, and return the decoded response. Raises AccessError."""
        if not hasattr(self._local, "server"):
            self._local.server = HTTPClient(replace(self.access, timeout_seconds=_DELETE_SECONDS))
        if method == "GET":
            return json.loads(self._local.server.get(path, query, limit=_LIMIT))
        return json.loads(
            self._local.server.send(method, path, json.dumps(body or {}).encode(), kind, query, limit=_LIMIT)
        )

    def count_pods_to_retry(self, scheduler: str) -> int:
        """Return the number of pods in a scheduler's active and backoff queues."""
        text = self._get_from_scheduler(scheduler, "/metrics").decode()
        return sum(map(int, re.findall(r'^scheduler_pending_pods\{queue="(?:active|backoff)"\} (\d+)$', text, re.M)))

    def count_activated_pods(self, scheduler: str) -> int:
        """Return how often a pod has entered a scheduler's active queue, other than by being taken early from its backoff."""
        text = self._get_from_scheduler(scheduler, "/metrics").decode()
        series = re.findall(r'^scheduler_queue_incoming_pods_total\{event="(\w+)",queue="active"\} (\d+)$', text, re.M)
        return sum(int(count) for event, count in series if event != "PopFromBackoffQ")

    def log(self, program: str) -> str:
        """Return what a program has printed."""
        return (self._directory / f"{program}.log").read_text()

    def start_extender(self) -> None:
        """Start the extender, and wait until it has synced."""
        command = (sys.executable, "-m", "pinfold", "scheduler-extender", f"--port={self.extender_port}")
        self._launch("extender", *command, KUBECONFIG=self.write_kubeconfig(PINFOLD))
        server = HTTPClient(ConnectionSettings(f"http://127.0.0.1:{self.extender_port}"))
        self._wait_for("extender", lambda: server.get("/readyz", limit=_LIMIT))

    def launch_scheduler(self, name: str) -> None:
        """Start a scheduler, without waiting for it."""
        program = packages.find_kubernetes_program("kube-scheduler")
        self._launch(
            *(name, program, *self._serving, f"--secure-port={self._scheduler_ports[name]}"),
            *(f"--config={self._directory}/{name}.json", "--authorization-always-allow-paths=/readyz,/metrics"),
        )

    def start_api_server(self, *flags: str) -> None:
        """Start only etcd and the API server, and wait until they are ready."""
        program, files = packages.find_kubernetes_program("kube-apiserver"), self._directory
        etcd, peers = (f"http://127.0.0.1:{reserve_port()}" for _ in range(2))
        users = {
            "admin": "admin,admin,system:masters",
            PINFOLD: "system:serviceaccount:kube-system:pinfold-scheduler,s",
        }
        (files / "tokens").write_text("".join(f"{self._tokens[user]},{users[user]}\n" for user in users))
        self._launch(
            *("etcd", packages.etcd() / "etcd", f"--data-dir={files}/etcd", "--unsafe-no-fsync"),
            *(f"--listen-peer-urls={peers}", f"--listen-client-urls={etcd}", f"--advertise-client-urls={etcd}"),
        )
        self._launch(
            *("kube-apiserver", program, *self._serving, f"--secure-port={self._port}"),
            *(f"--etcd-servers={etcd}", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
            *(
                "--service-cluster-ip-range=10.96.0.0/24",
                f"--token-auth-file={files}/tokens",
                "--authorization-mode=RBAC",
            ),
            *("--service-account-issuer=https://placement.invalid", f"--service-account-key-file={self._certificate}"),
            f"--service-account-signing-key-file={self._key}",
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition",
            *flags,
        )
        self._wait_for("kube-apiserver", lambda: HTTPClient(self.access).get("/readyz", limit=_LIMIT))

    def install_topology_crd(self) -> None:
        """Create the CRD of the NodeResourceTopology objects, and wait until it is served."""
        crd = yaml.safe_load((EXAMPLES / "noderesourcetopology-crd.yaml").read_text())
        self.call("POST", "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", crd)
        self._wait_for("kube-apiserver", lambda: self.call("GET", TOPOLOGIES))

    def start(self) -> None:
        """Start all programs, and wait until they are ready."""
        programs, files = packages.kubernetes(), self._directory
        self.start_api_server()
        chart = render(
            str(packages.helm() / "helm"), "--set=scheduler.enabled=true", "--show-only=templates/scheduler.yaml"
        )
        objects = list(yaml.safe_load_all(chart))
        wanted = [each for each in objects if "Role" in each["kind"]]
        subprocess.run(
            [programs / "kubectl", f"--cache-dir={files}/cache", "create", "--validate=false", "--filename=-"],
            input=yaml.safe_dump_all(wanted).encode(),
            env={"KUBECONFIG": self.write_kubeconfig("admin")},
            stdout=subprocess.DEVNULL,
            check=True,
        )
        self.install_topology_crd()
        text = next(each for each in objects if each["kind"] == "ConfigMap")["data"]["config.yaml"]
        own = yaml.safe_load(text.replace(str(DEFAULT_PORT), str(self.extender_port)))
        stock = {"apiVersion": own["apiVersion"], "kind": own["kind"], "leaderElection": {"leaderElect": False}}
        for name, user, config in ((STOCK, "admin", stock), (PINFOLD, PINFOLD, own)):
            config["clientConnection"] = {"kubeconfig": self.write_kubeconfig(user)}
            (files / f"{name}.json").write_text(json.dumps(config))
            self.launch_scheduler(name)
        self.start_extender()
        self._wait_for(STOCK, lambda: self._get_from_scheduler(STOCK, "/readyz"))
        self._wait_for(PINFOLD, lambda: "successfully acquired lease" in self.log(PINFOLD).lower())

    def _get_from_scheduler(self, scheduler: str, path: str) -> bytes:
        access = replace(self.access, url=f"https://127.0.0.1:{self._scheduler_ports[scheduler]}", token_file=None)
        return HTTPClient(access).get(path, limit=_LIMIT)

    def _wait_for(self, program: str, is_ready: Callable[[], object]) -> None:
        def has_answered() -> bool:
            with suppress(AccessError):
                return bool(is_ready())
            return False

        wait_until(has_answered, lambda: f"{program}: {self.log(program)[-2000:]}", timeout=120, interval=0.2)

    def write_kubeconfig(self, user: str) -> str:
        """Return the path of a kubeconfig for "admin", or for the chart's scheduler."""
        cluster = {"server": self.access.url, "certificate-authority": str(self._certificate)}
        config = {
            "current-context": "test",
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": user}}],
            "clusters": [{"name": "test", "cluster": cluster}],
            "users": [{"name": user, "user": {"token": self._tokens[user]}}],
        }
        if not (path := self._directory / f"{user}.kubeconfig").exists():
            path.write_text(json.dumps({"apiVersion": "v1", "kind": "Config", **config}))
        return str(path)

    def _launch(self, name: str, *command: str | Path, **variables: str) -> None:
        with (self._directory / f"{name}.log").open("ab") as log:
            environment = {**os.environ, "GOGC": "400", **variables}
            process = self.processes[name] = subprocess.Popen(command, stdout=log, stderr=log, env=environment)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)


@contextmanager
def running_control_plane() -> Iterator[ControlPlane]:
    """Run a control plane. It needs the programs of `make packages`, but no root."""
    with TemporaryDirectory(prefix="placement-") as directory, ExitStack() as stack:
        plane = ControlPlane(Path(directory), stack)
        plane.start()
        yield plane
