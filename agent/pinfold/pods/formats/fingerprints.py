"""Tells an edit of a manifest's labels and annotations from one that recreates the pod.

A stored fingerprint covers all metadata, as in every release, so that an upgrade recreates no pod.
The rest of a manifest is unchanged if it has that fingerprint again with the labels and annotations of the pod's record.
"""

import hashlib
import json
from collections.abc import Iterator, Mapping
from itertools import islice, product
from typing import Any

from pinfold.model.derived import without_keys
from pinfold.model.pod import Pod
from pinfold.model.state import PodRecord
from pinfold.pods.desired import DesiredPod
from pinfold.policies.pods.kai import gpu_request
from pinfold.policies.pods.partitions import is_partitioned

_MAX_SPELLINGS = 16  # of one map: every mix of null and "" in four keys


def hash_manifest(manifest: Mapping[str, Any]) -> str:
    """Return the fingerprint of `DesiredPod.manifest`."""
    return hashlib.sha256(json.dumps(manifest, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def changes_in_place(record: PodRecord, desired: DesiredPod) -> bool:
    """Return whether a manifest differs from the admitted one only in sizes, and in metadata that selects no CPU or GPU."""
    if record.fingerprint == desired.fingerprint:
        return True
    if not desired.manifest or _describe_selection(record.pod) != _describe_selection(desired.pod):
        return False
    other_metadata = without_keys(desired.manifest["metadata"], ("labels", "annotations"))
    for label_field in _list_spellings("labels", record.pod.labels):
        for annotation_field in _list_spellings("annotations", record.pod.annotations):
            admitted = {**desired.manifest, "metadata": {**other_metadata, **label_field, **annotation_field}}
            if hash_manifest(admitted) == record.fingerprint:
                return True
    return False


def _describe_selection(pod: Pod) -> object:
    return pod.placement_annotations, is_partitioned(pod), gpu_request(pod, {})


def _list_spellings(name: str, entries: Mapping[str, str]) -> Iterator[Mapping[str, object]]:
    """Yield the metadata that decodes to these labels or annotations. A record does not tell null from an empty value."""
    yield {name: dict(entries)}
    if not entries:
        yield from ({}, {name: None})
    empty_keys = [key for key, value in entries.items() if not value]
    for values in islice(product((None, ""), repeat=len(empty_keys)), _MAX_SPELLINGS):
        if None in values:
            yield {name: {**entries, **dict(zip(empty_keys, values, strict=True))}}
