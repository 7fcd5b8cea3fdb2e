"""Kubernetes clients: pod sources, and writers of reports, Events and evictions.

Where to find what:

* connection settings (address, certificates, proxies): `access`
* authentication: `kubeconfig` (the file), `credentials` (tokens, certificates, exec plugins)
* requests, responses and their errors: `client`
* list and watch: `list_watch`, with `list_reader`; in a thread that detects a stall: `supervised_watch`;
  backoff: `pinfold.support.process.worker`
* pod sources: `sources/`
* the devices of dynamic resource allocation: `resource_claims`
* writes to the API server: `reports` (the thread), with `topology_object` and `placements`; `events`, `evictor`,
  `token_withdrawal`, `startup_taint`
* reports to a queue accountant: `accountant_client`
"""
