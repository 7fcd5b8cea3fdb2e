"""Reads from the API server by running kubectl, so that kubeconfigs, flags and credential plugins work as they do in kubectl.

It uses `kubectl get --raw`, which only copies the response. `kubectl get -o json` would decode and re-encode it, which takes
many times more CPU time.
"""

from __future__ import annotations

import codecs
import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

from agent.commands.output import print_document
from agent.errors import AgentError, BadInputError
from agent.formats.protocols.pagination import read_pages
from agent.formats.served.node_resource_topology import API_VERSION, PLURAL
from agent.model.safe_text import visible

_STATUS = re.compile(r"Error from server \((\w+)\): (.*)", re.DOTALL)
_ERROR_PREFIXES = ("error:", "Error", "Unable to connect", "The connection to the server")
_SERVER_PATH_FIXED_MINOR = 34  # the first minor version whose `get --raw` keeps the path of the server URL
_KLOG_LINE = re.compile(r"[IWE]\d{4} \d\d:\d\d:\d\d")


class KubectlError(AgentError):
    """kubectl failed."""

    hint = "check that `kubectl get nodes` works with the same flags"


class ForbiddenError(KubectlError):
    """The API server denied a request because the user lacks an RBAC permission."""


class MissingCRDError(KubectlError):
    """The cluster does not serve NodeResourceTopology objects."""

    hint = "install the CRD with the Helm chart, and set reports.kubernetes.status: true; see `pinfold docs kubectl`"


@dataclass(frozen=True, slots=True)
class Resource:
    """A Kubernetes API resource type that the plugin lists, such as pods."""

    name: str  # the resource name as shown in RBAC errors
    group_path: str
    plural: str


NODES = Resource("nodes", "/api/v1", "nodes")
PODS = Resource("pods", "/api/v1", "pods")
TOPOLOGIES = Resource(f"{PLURAL}.{API_VERSION.partition('/')[0]}", f"/apis/{API_VERSION}", PLURAL)


class Kubectl:
    """A client that reads from one cluster by running kubectl.

    flags: the values of kubectl's global flags, by name.
    chunk_size: the maximum number of objects per response; 0 disables chunking.
    """

    def __init__(self, flags: Mapping[str, Sequence[str]], chunk_size: int) -> None:
        self._flags = flags
        self._chunk_size = chunk_size

    @cached_property
    def namespace(self) -> str:
        """The namespace of the kubeconfig's context."""
        return str(self._kubeconfig_context.get("namespace") or "default")

    def list(
        self, resource: Resource, *, namespace: str = "", label_selector: str = "", field_selector: str = ""
    ) -> Iterator[dict[str, Any]]:
        """Yield the objects of one resource type, keeping only one chunk in memory at a time. Raises AgentError.

        namespace: "" for all namespaces.
        """
        scope = f"/namespaces/{quote(namespace, safe='')}" if namespace else ""
        path = f"{self._server_path_prefix}{resource.group_path}{scope}/{resource.plural}"
        query = {"labelSelector": label_selector, "fieldSelector": field_selector, "limit": self._chunk_size}

        def get(parameters: Mapping[str, str]) -> dict[str, Any]:
            try:
                return _parse_json_object(self._run("get", "--raw", f"{path}?{urlencode(parameters)}"))
            except KubectlError as error:
                raise _translate_list_error(error, resource, namespace) from error

        for page in read_pages(get, {key: str(each) for key, each in query.items() if each}):
            if not isinstance(items := page.get("items"), list):
                raise KubectlError(f"cannot list {resource.name}: the response is not a list")
            yield from items

    @cached_property
    def _kubeconfig(self) -> Mapping[str, Any]:
        return _parse_json_object(self._run("config", "view", "--output=json"))

    @cached_property
    def _kubeconfig_context(self) -> Mapping[str, Any]:
        return self._find_kubeconfig_entry(
            "context", self._get_flag_value("context") or self._kubeconfig.get("current-context")
        )

    @cached_property
    def _server_path_prefix(self) -> str:
        """The path prefix to add to each request, taken from the API server URL; "" if none is needed.

        Proxies such as Rancher serve the API under a path prefix. Before kubectl 1.34, `get --raw` drops that prefix
        (kubernetes/kubernetes#131165).
        """
        cluster = self._find_kubeconfig_entry(
            "cluster", self._get_flag_value("cluster") or self._kubeconfig_context.get("cluster")
        )
        server = self._get_flag_value("server") or cluster.get("server") or ""
        if not (path := urlsplit(server if "://" in server else f"//{server}").path.rstrip("/")):
            return ""
        version = _parse_json_object(self._run("version", "--client", "--output=json")).get("clientVersion") or {}
        minor = re.match(r"\d+", version.get("minor") or "")
        return path if minor is not None and int(minor[0]) < _SERVER_PATH_FIXED_MINOR else ""

    def _find_kubeconfig_entry(self, kind: str, name: object) -> Mapping[str, Any]:
        return next((each[kind] for each in self._kubeconfig.get(f"{kind}s") or () if each["name"] == name), {})

    def _get_flag_value(self, flag_name: str) -> str:
        return (self._flags.get(flag_name) or [""])[-1]

    def _run(self, *arguments: str) -> bytes:
        flags = [f"--{name}={value}" for name, values in self._flags.items() for value in values]
        return run_kubectl([*arguments, *flags], show_log=bool(self._get_flag_value("v")))


def run_kubectl(arguments: Sequence[str], *, show_log: bool = False) -> bytes:
    """Run kubectl and return its output. Raises KubectlError with kubectl's message if it fails.

    Standard error is forwarded, because a credential plugin may prompt the user to log in.

    show_log: also forward kubectl's log lines.
    """
    program = shutil.which(os.environ.get("KUBECTL_PATH") or "kubectl")
    if program is None:
        raise KubectlError("kubectl was not found", hint="install kubectl, or add its directory to PATH")
    with (
        tempfile.TemporaryFile() as output,
        subprocess.Popen([program, *arguments], stdout=output, stderr=subprocess.PIPE) as process,
    ):
        assert process.stderr is not None
        message = _forward_stderr(process.stderr.fileno(), show_log=show_log)
        if process.wait():
            raise KubectlError(message.removeprefix("error: ") or f"kubectl exited with status {process.returncode}")
        output.seek(0)
        return output.read()


def _forward_stderr(descriptor: int, *, show_log: bool) -> str:
    """Forward kubectl's standard error as it arrives, including prompts without a newline.

    kubectl's final error message is returned to the caller instead of being forwarded.
    """
    message, decoder = "", codecs.getincrementaldecoder("utf-8")("replace")
    while data := os.read(descriptor, 1 << 16):
        for line in decoder.decode(data).splitlines(keepends=True):
            is_log = _KLOG_LINE.match(line) is not None
            if not is_log and (message or line.startswith(_ERROR_PREFIXES)):
                message += line
            elif show_log or not is_log:
                print_document(visible(line, lines=True), end_line=False, err=True)
    return " ".join(message.split())


def _parse_json_object(data: bytes) -> dict[str, Any]:
    try:
        value = json.loads(data)
    except (ValueError, RecursionError) as error:
        raise KubectlError("the response is not JSON") from error
    if not isinstance(value, dict):
        raise KubectlError("the response is not a JSON object")
    return value


def _translate_list_error(error: KubectlError, resource: Resource, namespace: str) -> AgentError:
    status = _STATUS.match(str(error))  # kubectl prints the reason, and exits with 1 for every error
    reason, message = status.groups() if status else ("", str(error))
    text = f"cannot list {resource.name}: {message}"
    if reason == "Forbidden":
        where = f"in namespace {namespace}" if namespace else "at the cluster scope"
        return ForbiddenError(
            text,
            hint=f"you need permission to list {resource.name} {where}; see `pinfold docs kubectl` for a ClusterRole",
        )
    if reason == "NotFound" and resource is TOPOLOGIES:
        return MissingCRDError(f"the cluster has no CustomResourceDefinition {resource.name} in version v1alpha2")
    if reason == "BadRequest":
        return BadInputError(text, hint="check the selectors")
    return KubectlError(text, hint=error.hint)
