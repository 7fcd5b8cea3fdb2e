"""Renders what people read: terminal text, the topology diagram and the status page. Every function is pure.

| subject | files |
| --- | --- |
| terminal layout | terminal_text.py, table.py |
| the text of commands | explanation.py, explanation_text.py, interference.py, occupancy_text.py, topology_text.py |
| the sizes of a resize | size_changes.py |
| the SVG diagram | topology_svg.py, cpu_owners.py |
| the status page | page/ |

The queue accountant's text and page are in `agent.queues.output`, and the kubectl plugin's tables in `agent.fleet.output`.

Text from users is escaped where it is rendered: `agent.model.safe_text` for a terminal, `page.html_text` for HTML.
"""
