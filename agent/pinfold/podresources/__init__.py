"""The kubelet's PodResources API, which tells monitoring agents the CPUs, memory and devices of each container.

pinfold serves its own allocations together with the devices that the kubelet reports. The responses are serialized once
for each change of the node, when daemon/publish/publisher.py passes it on.

Start in view.py, which builds the content of the responses from the state.

| to change | edit |
| --- | --- |
| which pods, CPUs and memory are listed, for each kubelet version | view.py |
| the bytes of a response | encoding.py |
| the methods, their errors and the rate limit | server.py |
| how the kubelet's devices are polled | upstream.py |
| what `pinfold podresources` asks and explains | client.py |
| the sockets and who may use them | config/resolve/servers.py |
"""
