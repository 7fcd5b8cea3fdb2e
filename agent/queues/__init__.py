"""Hierarchical queue accounting as pure rules: tree, fair share, order, reclaim, capacity, resize admission, ledger.

Same decisions as KAI-Scheduler's proportion plugin and its pods/resize check (profiles in `agent.queues.options`).
The next decisions begin in `cycle`: `turns` orders the jobs, `gang` picks their pods, `room` and `domains` their nodes.
`victims` says what each action may take, `solver` searches among that, and `scenario` tries one choice.
Files, servers and clocks are elsewhere.
"""
