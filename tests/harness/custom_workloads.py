"""Builds custom resources that embed pod templates."""

RESOURCES = {"limits": {"cpu": 2, "memory": "1Gi"}}
SPEC = {"containers": [{"name": "main", "image": "app", "resources": RESOURCES}]}
TEMPLATE = {"spec": SPEC}
OWN = {"template": TEMPLATE}


def custom(group, kind, **spec):
    return {"apiVersion": f"{group}/v1", "kind": kind, "metadata": {"name": "a"}, "spec": spec}


def ray(**workers):
    return {"headGroupSpec": OWN, "workerGroupSpecs": [{**OWN, **workers}]}


def train_job(**spec):
    return custom("trainer.kubeflow.org", "TrainJob", runtimeRef={"name": "a"}, **spec)
