"""A private containerd for tests, with its own root, socket and image, and the CRI calls that a kubelet would make.

pinfold's .proto omits those calls, so their messages are encoded here by field number. The numbers are from
kubernetes/cri-api, pkg/apis/runtime/v1/api.proto (1.36).
"""

import contextlib
import gzip
import hashlib
import io
import json
import os
import shutil
import signal
import subprocess
import tarfile
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import grpc
import pytest

from tests.e2e import packages

IMAGE = "localhost/pinfold/busybox:1"
NODE_NETWORK = 2  # runtime.v1.NamespaceMode
type Message = Mapping[int, str | int | Message | Sequence[str | Message]]
PATIENCE_SECONDS = 60.0


def encode(message: Message) -> bytes:
    """Encode a protobuf message from field numbers and values: strings, integers, messages, or lists of them."""
    out = b""
    for number, value in message.items():
        for each in value if isinstance(value, list | tuple) else (value,):
            if isinstance(each, int):
                out += _varint(number << 3) + _varint(each)
            else:
                assert isinstance(each, str | Mapping)
                data = each.encode() if isinstance(each, str) else encode(each)
                out += _varint(number << 3 | 2) + _varint(len(data)) + data
    return out


def _varint(value: int) -> bytes:
    out = b""
    while value >= 0x80:
        out += bytes((value & 0x7F | 0x80,))
        value >>= 7
    return out + bytes((value,))


def map_entries(labels: Mapping[str, str]) -> list[Message]:
    """Return the entries of a protobuf map<string, string>."""
    return [{1: key, 2: value} for key, value in labels.items()]


@dataclass
class Containerd:
    """A running containerd."""

    directory: Path
    tools: str = field(default_factory=lambda: os.environ.get("PATH", os.defpath))
    process: subprocess.Popen[bytes] | None = None
    sandboxes: list[str] = field(default_factory=list)

    @property
    def socket(self) -> str:
        return str(self.directory / "c.sock")

    def start(self) -> None:
        with (self.directory / "log").open("ab") as log:
            command = [shutil.which("containerd", path=self.tools) or "", "-c", str(self.directory / "config.toml")]
            env = {**os.environ, "PATH": self.tools}  # it must find its own shim
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, env=env)
        end = time.monotonic() + PATIENCE_SECONDS
        while True:
            try:
                self.call("Version", {1: "v1"})
                return
            except grpc.RpcError:
                assert time.monotonic() < end, (self.directory / "log").read_text()[-3000:]
                time.sleep(0.05)

    def kill(self) -> None:
        """Kill containerd to simulate a crash. The containers keep running under their shims."""
        assert self.process is not None
        self.process.kill()
        self.process.wait()

    def call(self, method: str, request: Message) -> str:
        """Make one CRI call, and return field 1 of the response if it is a string."""
        with grpc.insecure_channel(f"unix://{self.socket}", options=[("grpc.enable_http_proxy", 0)]) as channel:
            # bytes in, bytes out: no serializers
            function = channel.unary_unary(f"/runtime.v1.RuntimeService/{method}", None, None)
            answer: bytes = function(encode(request), timeout=PATIENCE_SECONDS)
        return answer[2 : 2 + answer[1]].decode(errors="replace") if answer[:1] == b"\x0a" else ""

    def pod(self, uid: str, parent: str, handler: str = "") -> tuple[str, Message]:
        """Run a pod sandbox with its cgroup under `parent`, as the kubelet does. Return its ID and configuration."""
        labels = {"io.kubernetes.pod.uid": uid, "io.kubernetes.pod.name": uid, "io.kubernetes.pod.namespace": "default"}
        config: Message = {
            1: {1: uid, 2: uid, 3: "default"},
            3: str(self.directory / "logs"),
            6: map_entries(labels),
            8: {1: parent, 2: {1: {1: NODE_NETWORK}}},
        }
        sandbox = self.call("RunPodSandbox", {1: config, 2: handler})
        self.sandboxes.append(sandbox)
        return sandbox, config

    @property
    def nri_socket(self) -> Path:
        return self.directory / "nri.sock"

    def container(self, sandbox: tuple[str, Message], name: str, script: str = "sleep 600", attempt: int = 0) -> str:
        """Create and start a container, and return its ID."""
        made = self.create(sandbox, name, script, attempt)
        self.call("StartContainer", {1: made})
        return made

    def create(
        self, sandbox: tuple[str, Message], name: str, script: str, attempt: int = 0, cpus: int = 0, log: str = ""
    ) -> str:
        """Create a container without starting it, and return its ID.

        cpus: its CPU request and limit.
        log: the name of its log file.
        """
        labels = map_entries({"io.kubernetes.container.name": name})
        config: Message = {
            1: {1: name, 2: attempt},
            2: {1: IMAGE},
            3: ["/bin/sh", "-c", script],
            9: labels,
            11: log or f"{name}-{attempt}.log",
            15: {1: {1: 100_000, 2: 100_000 * cpus, 3: 1024 * cpus} if cpus else {3: 2}},
        }
        return self.call("CreateContainer", {1: sandbox[0], 2: config, 3: sandbox[1]})

    def read_spec(self, container: str) -> dict:
        """Return the resources in a container's OCI spec, which is what a runtime such as Kata gets."""
        ctr = [shutil.which("ctr", path=self.tools) or "", "-a", self.socket, "-n", "k8s.io"]
        done = subprocess.run([*ctr, "containers", "info", "--spec", container], check=True, capture_output=True)
        return json.loads(done.stdout)["linux"]["resources"]

    def end(self) -> None:
        """Remove every pod, and then stop the runtime."""
        for sandbox in self.sandboxes:
            with contextlib.suppress(grpc.RpcError):
                self.call("StopPodSandbox", {1: sandbox})
                self.call("RemovePodSandbox", {1: sandbox})
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            self.process.wait(PATIENCE_SECONDS)


def _has_nri(tools: str) -> bool:
    """Return whether this containerd supports NRI, which it does since 1.7."""
    program = shutil.which("containerd", path=tools)
    if program is None:
        return False
    version = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout.split()[2]
    major, minor = version.removeprefix("v").split(".")[:2]
    return (int(major), int(minor)) >= (1, 7)


@contextmanager
def private_containerd(*, nri: bool = False) -> Iterator[Containerd]:
    """Run a private containerd. Skips the test without root or if containerd is not installed.

    nri: enable NRI, using the cluster tests' containerd if the installed one is too old.
    """
    tools = os.environ.get("PATH", os.defpath)
    if nri and not _has_nri(tools):
        tools = f"{packages.containerd()}:{tools}"
    for tool in ("containerd", "runc", "ctr", "busybox"):
        if shutil.which(tool, path=tools) is None:
            pytest.skip(f"{tool} is not installed: apt-get install containerd runc busybox-static")
    if os.geteuid() != 0:
        pytest.skip("containerd needs root")
    directory = Path(tempfile.mkdtemp(prefix="pf-", dir="/tmp"))  # short: a socket's path has 107 characters at most
    runtime = Containerd(directory, tools)
    try:
        (directory / "logs").mkdir()
        (directory / "cni").mkdir()
        (directory / "cni" / "lo.conflist").write_text(
            '{"cniVersion": "0.4.0", "name": "lo", "plugins": [{"type": "loopback"}]}'
        )
        config = _CONFIG + (_NRI if nri else "")
        (directory / "config.toml").write_text(config.format(dir=directory, image=IMAGE))
        runtime.start()
        (directory / "image.tar").write_bytes(_build_image(Path(shutil.which("busybox", path=tools) or "")))
        tell = [
            shutil.which("ctr", path=tools) or "",
            "-a",
            runtime.socket,
            "-n",
            "k8s.io",
            "images",
            "import",
            str(directory / "image.tar"),
        ]
        subprocess.run(tell, check=True, capture_output=True, timeout=PATIENCE_SECONDS)
        yield runtime
    finally:
        runtime.end()
        shutil.rmtree(directory, ignore_errors=True)


_CONFIG = """\
version = 2
root = "{dir}/root"
state = "{dir}/state"
[grpc]
  address = "{dir}/c.sock"
[ttrpc]
  address = "{dir}/t.sock"
[plugins."io.containerd.internal.v1.opt"]
  path = "{dir}/opt"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{image}"
  restrict_oom_score_adj = true  # without CAP_SYS_RESOURCE no sandbox starts otherwise
  disable_apparmor = true
  [plugins."io.containerd.grpc.v1.cri".cni]
    conf_dir = "{dir}/cni"
    bin_dir = "{dir}/cni"
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
    runtime_type = "io.containerd.runc.v2"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
      SystemdCgroup = false
  [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.kata-runc]  # a sandboxed handler by its name only
    runtime_type = "io.containerd.runc.v2"
"""


_NRI = """\
[plugins."io.containerd.nri.v1.nri"]
  disable = false
  socket_path = "{dir}/nri.sock"
  plugin_path = "{dir}/nri-plugins"
  plugin_config_path = "{dir}/nri-conf"
"""


def _build_image(busybox: Path) -> bytes:
    """Return an OCI image with one layer, a static busybox as /bin/sh and /bin/sleep, whose command sleeps."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        _add_to_tar(tar, "bin/busybox", busybox.read_bytes(), 0o755)
        for name in ("sh", "sleep"):
            link = tarfile.TarInfo(f"bin/{name}")
            link.type, link.linkname = tarfile.SYMTYPE, "busybox"
            tar.addfile(link)
    plain = layer.getvalue()
    packed = gzip.compress(plain, 1)
    config = json.dumps(
        {
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}.get(os.uname().machine, os.uname().machine),
            "os": "linux",
            "config": {"Entrypoint": ["/bin/sleep", "36000"]},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(plain).hexdigest()}"]},
        }
    ).encode()
    kind = "application/vnd.oci.image"
    manifest = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": f"{kind}.manifest.v1+json",
            "config": _oci_descriptor(f"{kind}.config.v1+json", config),
            "layers": [_oci_descriptor(f"{kind}.layer.v1.tar+gzip", packed)],
        }
    ).encode()
    named = {
        **_oci_descriptor(f"{kind}.manifest.v1+json", manifest),
        "annotations": {"io.containerd.image.name": IMAGE},
    }
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        _add_to_tar(tar, "oci-layout", b'{"imageLayoutVersion": "1.0.0"}')
        _add_to_tar(tar, "index.json", json.dumps({"schemaVersion": 2, "manifests": [named]}).encode())
        for blob in (config, packed, manifest):
            _add_to_tar(tar, f"blobs/sha256/{hashlib.sha256(blob).hexdigest()}", blob)
    return out.getvalue()


def _oci_descriptor(media_type: str, blob: bytes) -> dict[str, object]:
    return {"mediaType": media_type, "digest": f"sha256:{hashlib.sha256(blob).hexdigest()}", "size": len(blob)}


def _add_to_tar(tar: tarfile.TarFile, name: str, data: bytes, mode: int = 0o644) -> None:
    info = tarfile.TarInfo(name)
    info.size, info.mode = len(data), mode
    tar.addfile(info, io.BytesIO(data))
