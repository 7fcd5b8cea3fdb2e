"""Tells schedulers and queue accountants what the node's pods use, and what is free in each NUMA zone.

After each change, the agent builds one report. It delivers that report as a NodeResourceTopology object with pod
annotations, as a file, or to an accountant. daemon/publish/reporter.py passes it to each configured target.

Start in rules/values.py for the content of a report, and in rules/report.py for how it is computed.

| package | job |
| --- | --- |
| rules/ | builds the report |
| formats/ | encodes it as JSON, as a NodeResourceTopology object and as pod annotations |
| annotations/ | the status that an agent publishes beside the report |
| delivery/ | sends and writes all of these |
| cluster/ | reads them back, for the kubectl plugin and the scheduler extender |
| display/ | the text of `pinfold occupancy` |

| to change | edit |
| --- | --- |
| what a pod is charged during a resize | policies/pods/charge.py, which admission uses too |
| what a pod holds in each zone, or what a zone has free | rules/report.py |
| when a pod has less than it was granted | rules/shortage.py |
| the reason in a pod's status annotation | explain/rules/findings.py; annotations/publish.py selects the state |
| a field of the report | rules/values.py, rules/report.py, formats/report.py, release/reference/report_schema.py |
| the NodeResourceTopology object | formats/node_resource_topology.py |
| when a write to Kubernetes is made or retried | delivery/kubernetes.py |
| when an agent counts as dead | formats/heartbeat.py, cluster/nodes.py |
| which targets a configuration selects | startup/reports.py |
"""
