import pytest

from pinfold.model.pod import Pod
from pinfold.model.quantity import Quantity
from pinfold.policies.pods.kai import gpu_request
from pinfold.policies.pods.metadata import used_annotations


@pytest.mark.parametrize(
    ("annotations", "resources", "node_memory", "gpus"),
    [
        pytest.param({}, {"nvidia.com/gpu": "2", "cpu": "4"}, None, 2, id="whole devices"),
        pytest.param({}, {"amd.com/gpu": "1"}, None, 1, id="GPUs of any vendor"),
        pytest.param({"gpu-fraction": "0.5"}, {}, None, 0.5, id="a fraction"),
        pytest.param(
            {"gpu-fraction": "0.333", "gpu-fraction-num-devices": "3"}, {}, None, 0.99, id="fractions are hundredths"
        ),
        pytest.param({"gpu-memory": "5120"}, {}, 40960, 0.13, id="memory is rounded up to a hundredth of a device"),
        pytest.param({"gpu-memory": "2000", "gpu-fraction-num-devices": "2"}, {}, 8000, 0.5, id="on several devices"),
        pytest.param({"gpu-memory": "2000"}, {}, None, 0, id="memory counts as zero without a node"),
        pytest.param(
            {"gpu-fraction": "0.5", "gpu-memory": "9"}, {"nvidia.com/gpu": "4"}, 10, 0.5, id="the fraction wins"
        ),
        pytest.param({}, {"nvidia.com/mig-3g.20gb": "2", "nvidia.com/mig-1g.5gb": "1"}, None, 7, id="MIG slices"),
        pytest.param({}, {"nvidia.com/gpu.shared": "1", "nvidia.com/mig-oops": "1"}, None, 0, id="other resources"),
    ],
)
def test_gpu_count_matches_kai_scheduler(
    annotations: dict[str, str], resources: dict[str, str], node_memory: int | None, gpus: float
) -> None:
    pod = Pod("u", "p", annotations=annotations)
    request = gpu_request(pod, {name: Quantity.parse(amount) for name, amount in resources.items()})
    assert request.hundredths(node_memory) == round(gpus * 100)
    assert not request.problems


@pytest.mark.parametrize(
    "annotations",
    [
        {"gpu-fraction": "1.0"},
        {"gpu-fraction": "nan"},
        {"gpu-fraction": "-0.5"},
        {"gpu-fraction": "1e999"},
        {"gpu-memory": "0"},
        {"gpu-memory": "2Gi"},
        {"gpu-fraction": "0.5", "gpu-fraction-num-devices": "0"},
        {"gpu-fraction": "0.5", "gpu-fraction-num-devices": "9" * 50},
    ],
)
def test_invalid_gpu_annotation_is_ignored_and_reported(annotations: dict[str, str]) -> None:
    request = gpu_request(Pod("u", "p", annotations=annotations), {"nvidia.com/gpu": Quantity.parse(1)})
    assert request.hundredths(1000) == 100
    assert len(request.problems) == 1


REQUEST = "nvidia.com/container.main.gpu-memory.request"
LIMIT = "nvidia.com/container.main.gpu-memory.limit"


@pytest.mark.parametrize(
    ("annotations", "memory"),
    [
        ({REQUEST: "20Gi"}, (1, 20480)),
        ({REQUEST: "500M"}, (1, 476)),
        ({LIMIT: "2Gi"}, (1, 2048)),
        ({LIMIT: "2Gi", REQUEST: "1Gi"}, (1, 1024)),
        ({REQUEST: "1Gi", "gpu-fraction": "0.5", "gpu-memory": "5"}, (1, 1024)),
        ({REQUEST: "1Gi", "gpu-fraction-num-devices": "3"}, (3, 1024)),
        ({REQUEST: "0"}, None),
        ({REQUEST: "-1Gi"}, None),
        ({REQUEST: "half"}, None),
        ({REQUEST: "9" * 5000}, None),
    ],
)
def test_container_requests_gpu_memory_as_a_quantity(annotations, memory) -> None:
    request = gpu_request(Pod("u", "p", annotations=used_annotations(annotations)), {})
    assert (request.memory, bool(request.problems)) == (memory, memory is None)
