"""This node's kubelet. `locate` is the entry point; a new distribution is a row in `distributions`."""
