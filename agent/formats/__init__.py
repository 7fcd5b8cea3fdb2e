"""Converts between the values of `agent.model` and the bytes, JSON, text and HTML that others read or write.

Every function is pure: the caller reads and writes. A module belongs to one of these groups:

| group | files |
| --- | --- |
| parsing any input | documents.py, kubectl_yaml.py, fields.py, json_text.py, invisible.py, go_durations.py |
| pods | pods.py, resource_lists.py, pod_fields.py, pod_names.py, ignored_keys.py, resource_claims.py |
| pods, by origin | manifests.py, pod_templates.py, node_pods.py, pod_messages.py |
| pods of custom resources | operator_pods.py, embedded_pods.py, workload_kinds.py |
| stored files | state.py, kubelet_files/, decision_record.py, evictions.py, redaction.py |
| what the agent serves | podresources.py, node_messages.py, occupancy.py, node_resource_topology.py, heartbeat.py |
| other programs' protocols | nri.py, pagination.py, admission_review.py, access_review.py, lease.py, unit_files.py |
| queue objects | queue_objects.py, queue_pods.py, queue_usage.py, kai_settings.py, other_schedulers.py |
| mistakes in queue objects | invalid_objects.py, queue_warnings.py |
| jobs | workload_manifests.py, pod_constraints.py |
| results of commands | status.py, explanation.py, replicas.py, queue_finding.py, interference.py, topology_json.py |
| terminal text | terminal_text.py, table.py, safe_text.py, and `*_text.py` for each command |
| the status page | status_page.py, `status_page_*.py`, page_sections/, topology_map.py, topology_svg.py, cpu_owners.py |

The queue accountant's text and page are in `agent.queues.output`, and the kubectl plugin's tables in `agent.fleet.output`.
Two modules are more than conversions: explanation.py and replicas.py run the admissions that they describe.

Rules:

* Input is untrusted. A decoder limits its size, and raises an error that names the field (`fields.Field`).
* Text from users is escaped where it is rendered: safe_text.py for a terminal, html_text.py for HTML.
* JSON keys and stored formats are stable. Add fields; do not rename or remove them.

To change a format:

| what | files |
| --- | --- |
| a pod field that the policies read | pods.py; state.py if it must survive a restart |
| a field of the state file | state.py, and checkpoints/FORMATS.md |
| a field of the status | status.py; node_messages.py for gRPC; status_page_pods.py or page_sections/ for the page |
| a field of the occupancy report | occupancy.py here, in model/ and in policy/; release/reference/report_schema.py |

An error names the path of the field:

>>> from agent.formats.fields import Field
>>> pod = Field({"spec": {"containers": [{"name": "main"}]}})
>>> [each["name"].text() for each in pod["spec"]["containers"].elements()]
['main']
>>> pod["spec"]["nodeName"]
Traceback (most recent call last):
agent.formats.fields.FieldError: spec.nodeName: is missing
"""
