"""Converts between the values of `agent.model` and the bytes and JSON that other programs read or write.

Every function is pure: the caller reads and writes. Text and HTML for people are in `agent.display`.

| package | formats |
| --- | --- |
| parsing/ | any YAML or JSON input |
| workloads/ | pods, manifests, and the pod templates of workloads |
| stored/ | the state file, the kubelet's checkpoints, the decision log |
| served/ | PodResources, the node service, occupancy reports |
| queues/ | queues, pod groups and jobs |
| protocols/ | NRI, systemd's unit files, and the API server's reviews, lists and Leases |
| results/ | the JSON output of commands |
| status_types.py | the keys of the status |

Rules:

* Input is untrusted. A decoder limits its size, and raises an error that names the field (`parsing.fields.Field`).
* JSON keys and stored formats are stable. Add fields; do not rename or remove them.

To change a format:

| what | files |
| --- | --- |
| a pod field that the policies read | workloads/pods.py; stored/state.py if it must survive a restart |
| a field of the state file | stored/state.py, and checkpoints/FORMATS.md |
| a field of the status | status_types.py and results/status.py; served/node_messages.py for gRPC; ../display/page/ for the page |
| a field of the occupancy report | occupancy.py in served/, ../model/ and ../policy/; release/reference/report_schema.py |

An error names the path of the field:

>>> from agent.formats.parsing.fields import Field
>>> pod = Field({"spec": {"containers": [{"name": "main"}]}})
>>> [each["name"].text() for each in pod["spec"]["containers"].elements()]
['main']
>>> pod["spec"]["nodeName"]
Traceback (most recent call last):
agent.formats.parsing.fields.FieldError: spec.nodeName: is missing
"""
