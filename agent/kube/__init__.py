"""Kubernetes: pods come from here, and reports, Events and evictions go there.

Where a change begins:

* how a server is reached (address, certificates, proxies): `access`
* accounts: `kubeconfig` (the file), `credentials` (tokens, certificates, exec plugins)
* requests, answers and their errors: `client`
* lists and watches: `list_watch`; threads and backoff: `agent.worker`
* a source of pods: `sources/`
* what the API server gets: `reports` (the thread), with `topology_object` and `placements`; `events`, `evictor`
* reports to a queue accountant: `accountant_client`
"""
