"""The restartable servers that the agent talks to: API server, Pods and PodResources services, and accountant."""

import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from benchmarks.harness.problems import CannotRunError
from benchmarks.soak.api_server import Pods, api_server
from tests.harness.certificates import make_ca, make_pair
from tests.harness.ports import reserve_port
from tests.parts.queues.accountant.clusters import node, pod_group, queue
from tests.podresources.kubelets import Kubelet, device, holding
from tests.podresources.kubelets import serving as serving_resources
from tests.pods.sources.pods_service import Kubelet as PodsKubelet
from tests.pods.sources.pods_service import serving as serving_pods

DEVICE = "example.com/device"


@dataclass
class Neighbour:
    """One restartable server.

    begin: returns a context manager that runs the server.
    """

    name: str
    begin: Callable[[], AbstractContextManager[Any]]
    _stack: ExitStack | None = None

    @property
    def up(self) -> bool:
        return self._stack is not None

    def start(self) -> None:
        stack = ExitStack()
        stack.enter_context(self.begin())
        self._stack = stack

    def stop(self) -> None:
        """Stop the server abruptly, if it is running."""
        stack, self._stack = self._stack, None
        if stack is not None:
            stack.close()


@dataclass
class Neighbours:
    """All servers that the agent talks to, with their files in one directory.

    accountant: the most recently started accountant process.
    """

    directory: Path
    pods: Pods = field(default_factory=Pods)
    pods_service: PodsKubelet = field(default_factory=PodsKubelet)
    resources: Kubelet = field(default_factory=Kubelet)
    accountant: subprocess.Popen[bytes] | None = None

    def __post_init__(self) -> None:
        if shutil.which("openssl") is None:
            raise CannotRunError("needs the openssl command to create the accountant's certificates")
        self._api_port, self._accountant_port = reserve_port(), reserve_port()
        ca = make_ca(self.directory)
        self._ca, self._pair = ca, make_pair(ca, self.directory, "pair", "soak")
        self.all = {
            each.name: each
            for each in (
                Neighbour("api server", lambda: api_server(self.pods, self._api_port)),
                Neighbour("pods service", lambda: serving_pods(self.directory / "pods.sock", self.pods_service)),
                Neighbour("upstream", lambda: serving_resources(self.resources, self.directory / "upstream.sock")),
                Neighbour("accountant", self._accountant),
            )
        }

    @property
    def config(self) -> Mapping[str, Any]:
        """The sections of the agent's configuration that point to these servers."""
        credentials = {
            "caFile": str(self._ca.certificate),
            "clientCertificateFile": str(self._pair.certificate),
            "clientKeyFile": str(self._pair.key),
        }
        return {
            "sources": {
                "pods": {"socket": str(self.directory / "pods.sock")},
                "apiserver": {"url": f"http://127.0.0.1:{self._api_port}"},
            },
            "upstream": {"socket": str(self.directory / "upstream.sock")},
            "reports": {
                "spool": {"directory": str(self.directory / "spool"), "keep": 20},
                "kubernetes": {},
                "accountant": {"url": f"https://127.0.0.1:{self._accountant_port}", **credentials},
            },
        }

    def start(self) -> None:
        for each in self.all.values():
            each.start()

    def stop(self) -> None:
        for each in self.all.values():
            each.stop()

    def put(self, pod: dict[str, Any], *, devices: int = 0) -> None:
        """Add or update a kubelet pod in every pod source."""
        self.pods.put(pod)
        self.pods_service.add(pod)
        self._set_devices(pod["metadata"]["name"], devices)

    def remove(self, uid: str, name: str) -> None:
        """Remove a pod from every pod source."""
        self.pods.remove(uid)
        self.pods_service.remove(uid)
        self._set_devices(name, 0)

    def _set_devices(self, name: str, devices: int) -> None:
        others = [each for each in self.resources.pods if each.name != name]
        if devices:
            ids = [f"{name}-{number}" for number in range(devices)]
            others.append(holding(name, device(DEVICE, *ids, numa=0)))
        self.resources.pods = others

    @contextmanager
    def _accountant(self) -> Iterator[None]:
        """Run `pinfold queues serve`, appending to its log, and kill it afterwards."""
        objects = self.directory / "objects.yaml"
        objects.write_text(
            yaml.safe_dump_all([queue("dept"), queue("leaf", "dept", 100_000), pod_group("pg", "leaf"), node("n1")])
        )
        pair = {"certificate": str(self._pair.certificate), "key": str(self._pair.key)}
        section = {
            "objects": [str(objects)],
            "stateDirectory": str(self.directory / "accountant"),
            "ledger": True,
            "socket": str(self.directory / "queues.sock"),
            "api": {"port": self._accountant_port, **pair, "clientCA": str(self._ca.certificate)},
        }
        path = self.directory / "accountant.yaml"
        path.write_text(yaml.safe_dump({"queues": section}))
        with (self.directory / "accountant.log").open("ab") as log:
            command = [sys.executable, "-m", "pinfold", "queues", "serve", "--config", str(path)]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        self.accountant = process
        try:
            yield
        finally:
            process.kill()
            process.wait()
