"""Shows what the agent is doing: the JSON of `pinfold status`, the status page, the metrics and the node gRPC service.

The reconcile loop publishes an immutable view of the node, which daemon/node_status.py builds. The servers read that
view in their own thread, so a reader does not wait for the loop.

Start in node_view.py. formats/ encodes a view as JSON or gRPC messages, and display/ renders it for people.

| to change | edit |
| --- | --- |
| what is wrong with a pod, in every output | explain/rules/findings.py |
| what a released or observe-only node shows | daemon/publish/published_state.py |
| another field of the status | model/status_keys.py and formats/status_json.py; formats/node_messages.py for gRPC |
| the text of `pinfold status` | commands/status.py |
| the status page | display/page/; page_routes.py serves it |
| a gauge | metrics.py |
| a counter or a histogram | series.py defines it; counts.py counts admissions and resizes |
| a method of the node service | node_service.py and proto/node_v1.proto |

Run `make generate` after changing a field or a metric.
"""
