"""What a pod's spec, labels and annotations mean, on any node.

Start in requests.py, which adds up a pod's requests and limits. qos.py derives the QoS class, validation.py has the API
server's checks, and charge.py says what counts during a resize. known_keys.py lists the labels and annotations that pinfold
reads or writes, and metadata.py drops all others.
"""
