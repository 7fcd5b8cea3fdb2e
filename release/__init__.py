"""Release tooling: generated documentation, the Helm chart's generated files, the lock file, and the offline bundle."""
