PYTHON ?= python3
# tests/conftest.py chooses the number for `auto`.
WORKERS ?= auto
BIN := .venv/bin
PYTEST := $(BIN)/python -m pytest -q
# The pinned Helm version is installed with micromamba. `generate` prefers it, and the other targets prefer the one on PATH.
PINNED_HELM = $(addsuffix /helm,$(shell test ! -x $(BIN)/python || $(BIN)/python -m tests.e2e.packages helm))
DEBIAN := buildah busybox-static chromium chromium-driver containerd curl debhelper e2fsprogs gcc iproute2 iptables \
	libc6-dev libomp5-14 liburing-dev lintian mmdebstrap openssl procps prometheus qemu-system-x86 qemu-utils runc systemd-container
# Tests marked `real` that can run beside a cluster.
TOOLS := tests/chart tests/docs/test_alerts.py tests/docs/test_monitoring.py tests/parts/scheduler tests/commands/test_kubectl.py tests/release tests/status/test_page_real.py tests/systemd

.PHONY: help venv lint test test-long packages test-root test-tools test-e2e test-smoke test-vm ci lock generate

help:
	@awk -F ':.*## ' '/^[a-z0-9-]+:.*## / { printf "%-14s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

venv: .venv/installed ## Create .venv with the locked dependencies
.venv/installed: requirements.lock pyproject.toml
	@test -x $(BIN)/pip || $(PYTHON) -B -c 'import release, importlib.util as util, sys; \
		util.find_spec("ensurepip") or sys.exit("ensurepip is missing; as root, run: apt-get install python3.15-venv")'
	test -x $(BIN)/pip || $(PYTHON) -m venv .venv
	$(BIN)/pip install -q --no-deps -r requirements.lock
	$(BIN)/pip install -q -e '.[dev]'
	touch $@

lint: venv ## Check style, types and generated code
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/python -m pinfold.proto.generate --check
	$(BIN)/python -m release.reference --check

test: venv ## Run the default suite
	$(PYTEST) -n $(WORKERS)

test-long: venv ## Run the slow tests that need no root
	$(PYTEST) -n $(WORKERS) --long -m 'long and not real' --ignore tests/node_vm

packages: venv ## As root: install the packages for the test targets that need root
	dpkg -s $(DEBIAN) > /dev/null 2>&1 || { apt-get -qq update && \
		DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends $(DEBIAN) > /dev/null; }
	$(BIN)/python -m tests.e2e.packages

test-root: packages ## As root: test with real cgroups and containerd
	$(PYTEST) -n 3 --dist=loadfile --long -m real $(addprefix --ignore=,tests/e2e tests/node_vm $(TOOLS))

test-tools: packages ## As root: test with systemd, Helm, kubectl, Prometheus, buildah and a browser
	$(PYTEST) -n 3 --dist=loadfile --long -m real $(TOOLS)

test-e2e: packages ## As root: test the image and the manifests in a cluster
	$(PYTEST) --long tests/e2e

# A KUBECONFIG in the environment may be that of a production cluster, so it does not count.
test-smoke: ## Install, test and uninstall pinfold on any cluster: KUBECONFIG=FILE NODE=NAME [CHART=...] [VALUES=FILE] [PLAIN_HTTP=1]
	@test "$(origin KUBECONFIG), $(origin NODE)" = "command line, command line" || \
		{ echo "name the cluster and the node: make test-smoke KUBECONFIG=FILE NODE=NAME" >&2; exit 2; }
	PYTHONPATH=agent $(PYTHON) -m tests.e2e.smoke --kubeconfig $(KUBECONFIG) --node $(NODE) $(CHART:%=--chart %) $(VALUES:%=--values %) \
		$(if $(IS_PLAIN_HTTP),--plain-http)

test-vm: packages ## As root: test the systemd unit in a virtual machine
	PINFOLD_ROTATION=all $(PYTEST) --long tests/node_vm

ci: ## As root: run everything, or only STAGES
	bash .ci/run $(STAGES)

lock: venv ## Rewrite requirements.lock; UPGRADE=1 upgrades it and the packaged Python
	$(BIN)/pip install -q uv
	$(BIN)/python -m release.lock $(if $(UPGRADE),--upgrade)

generate: venv ## Regenerate gRPC code, the man page, docs/reference, completions, image tags and the manifests
	$(BIN)/python -m pinfold.proto.generate
	$(BIN)/python -m release.man_page
	$(BIN)/python -m release.reference
	$(BIN)/python -m release.image_tags
	$(BIN)/python -m release.chart $(or $(HELM),$(PINNED_HELM))

include release/targets.mk
