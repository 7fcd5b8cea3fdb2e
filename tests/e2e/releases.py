"""The images, manifests and charts of earlier releases, for upgrade tests."""

from pathlib import Path

from pinfold import __version__
from tests.release.earlier import extract_release, find_package


def import_release(cluster, version: str, *paths: str) -> Path:
    """Build the image of a release and import it on all nodes. Return a directory with these paths of its tree."""
    directory = extract_release(version, cluster.directory / f"released-{version}", "agent", *paths)
    package = find_package(directory)
    # The build fails if the command would run today's code instead.
    (directory / "Containerfile").write_text(
        f"FROM localhost/pinfold:{__version__}\n"
        f"COPY {package.relative_to(directory)} /released/{package.name}\nENV PYTHONPATH=/released\n"
        "RUN python3 -m compileall -q /released && "
        f"sed -i s/pinfold.__main__/{package.name}.__main__/ /opt/pinfold/bin/pinfold\n"
        f"RUN pinfold --version | grep '^pinfold {version} '\n"
    )
    image, saved = f"localhost/pinfold:{version}", directory / "image.tar"
    cluster.run("buildah", "build", "-t", image, directory)
    cluster.run("buildah", "push", image, f"docker-archive:{saved}:{image}")
    for node in (cluster, *cluster.workers.values()):
        node.run("ctr", "-n", "k8s.io", "images", "import", saved)
    saved.unlink()
    return directory
