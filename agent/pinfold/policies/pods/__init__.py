"""Rules about pod specs: requests and limits, QoS classes, and API server validation."""
