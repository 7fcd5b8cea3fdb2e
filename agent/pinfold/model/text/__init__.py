"""Small functions that word values for people: sizes, plurals, the kubelet's messages, misspelt names and untrusted text."""
