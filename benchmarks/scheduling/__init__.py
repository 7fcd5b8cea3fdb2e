"""The scheduler extender and the kubectl plugin."""
