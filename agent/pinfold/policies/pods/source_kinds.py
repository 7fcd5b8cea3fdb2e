"""What each pod source knows, so that callers need not compare source names. The sources are in `pinfold.pods.sources`."""

from typing import NamedTuple


class SourceTraits(NamedTuple):
    """The properties of a pod source. A source without any is the manifest directory, for which pinfold admits pods itself."""

    # The kubelet's own list: it has the static pods and the containers' current state, but can be partial after a restart.
    is_kubelet_list: bool = False
    # A watch of the API server: it reports deletions and the order of bindings, and has static pods only as mirror pods.
    is_watch: bool = False

    @property
    def is_beside_kubelet(self) -> bool:
        """Whether a kubelet admits and resizes this source's pods."""
        return self.is_kubelet_list or self.is_watch


_MANIFESTS = SourceTraits()
_SOURCES = frozendict(
    manifests=_MANIFESTS,
    kubelet=SourceTraits(is_kubelet_list=True),
    pods=SourceTraits(is_kubelet_list=True),
    apiserver=SourceTraits(is_watch=True),
)
KUBELET_SOURCES = frozenset(name for name, traits in _SOURCES.items() if traits.is_beside_kubelet)


def source_traits(name: str) -> SourceTraits:
    """Return the properties of a pod source. An unknown name, which a state file can contain, has none."""
    return _SOURCES.get(name, _MANIFESTS)


CONFIG_SOURCE = "kubernetes.io/config.source"  # "api" if the kubelet has the pod from the API server


def admitted_by_kubelet(source: str) -> bool:
    """Return whether this pod source reports pods that a kubelet has already admitted."""
    return source in KUBELET_SOURCES
