"""Discovery of this node's kubelet. `locate` is the entry point; to add a distribution, add a row in `distributions`."""
