# The targets that build and push a release; see "Releases" in CONTRIBUTING.md. The Makefile includes this file.
# Those of the image, the chart and the manifests need neither Python nor Debian.
#
#   REGISTRY      a host and an optional path, such as registry.example/team
#   BUILDER       buildah, podman or docker
#   BUILD_FLAGS   more options for the builder, such as --build-arg BASE=IMAGE
#   PLAIN_HTTP=1  for a registry without TLS
#   IMAGE_SUFFIX  appended to the tag of the image, such as -arm64; see `push-index`
#   GIT_TAG       the tag that is being released, which `check-version` then checks too

VERSION = $(shell sed -n 's/^__version__ = "\([^"]*\)".*/\1/p' agent/pinfold/__init__.py)
NAME = pinfold-$(VERSION)
REPOSITORY = $(or $(REGISTRY),localhost)/pinfold
IMAGE = $(REPOSITORY):$(VERSION)$(IMAGE_SUFFIX)
USE_REGISTRY = sed 's|localhost/pinfold|$(REPOSITORY)|'

BUILDER ?= $(or $(shell command -v buildah || command -v podman || command -v docker),$(error install Buildah, Podman or Docker))
ANY_HELM = $(or $(HELM),$(shell command -v helm),$(PINNED_HELM),$(error install Helm, or set HELM=PATH))
builder_is = $(filter $(1),$(notdir $(BUILDER)))
IS_PLAIN_HTTP = $(filter 1,$(PLAIN_HTTP))
# Docker has no such flag: its daemon lists the insecure registries.
PUSH_FLAGS = $(if $(IS_PLAIN_HTTP),$(if $(call builder_is,docker),,--tls-verify=false))

# Without a dot or a port, a builder would take the host for a user of its default registry.
HOST_PATTERN := (localhost|[a-z0-9-]+(\.[a-z0-9-]+)+|[a-z0-9.-]+:[0-9]+)
PATH_PATTERN := (/[a-z0-9]+([._-]+[a-z0-9]+)*)*

.PHONY: release check-registry check-version check-chart image image-archive chart manifests deb dist sbom checksums \
	push push-image push-index push-chart
.NOTPARALLEL: # prerequisites run in the order in which they are listed

release: check-registry check-version venv chart manifests image dist sbom checksums ## Build a release for REGISTRY, but push nothing

check-registry:
	@echo '$(REGISTRY)' | grep -Eqx '$(HOST_PATTERN)$(PATH_PATTERN)' || { echo "REGISTRY is '$(REGISTRY)';" \
		"set it to a host and an optional path in lower case, as in REGISTRY=registry.example/team" >&2; exit 2; }

check-version:
	$(PYTHON) -B -m release.versions $(GIT_TAG)

image: $(if $(REGISTRY),check-registry) ## Build the container image, named for REGISTRY or localhost
	$(BUILDER) build $(BUILD_FLAGS) -f examples/kubernetes/Containerfile -t $(IMAGE) .

image-archive: image ## Build the image into pinfold.tar, for nodes without a registry
	rm -f pinfold.tar
	$(BUILDER) $(if $(call builder_is,buildah),push $(IMAGE) docker-archive:pinfold.tar:$(IMAGE),save -o pinfold.tar $(IMAGE))

chart: check-registry ## Package the chart in dist/, with the image of REGISTRY
	rm -rf build/chart && mkdir -p build
	cp -R charts/pinfold build/chart
	$(USE_REGISTRY) charts/pinfold/values.yaml > build/chart/values.yaml
	$(ANY_HELM) package build/chart --destination dist

manifests: check-registry ## Pack the plain manifests in dist/, with the image of REGISTRY
	rm -rf build/$(NAME)-manifests && mkdir -p build/$(NAME)-manifests dist
	cp examples/kubernetes/*.sh build/$(NAME)-manifests
	for file in examples/kubernetes/*.yaml; do $(USE_REGISTRY) $$file > build/$(NAME)-manifests/$${file##*/} || exit; done
	tar -czf dist/$(NAME)-manifests.tar.gz -C build $(NAME)-manifests

deb: ## Build the Debian package in dist/
	@command -v $(PYTHON) > /dev/null || { echo "$(PYTHON) is missing; README.md says how to get Python 3.15" >&2; exit 3; }
	$(PYTHON) -B -m release.deb

dist: venv deb ## Build the Debian package, the source archive, its wheel and the offline bundle in dist/
	$(BIN)/python -m build --no-isolation
	$(BIN)/python -m release.bundle

sbom:
	mkdir -p dist
	$(PYTHON) -B -m release.sbom > dist/$(NAME).cdx.json

checksums:
	cd dist && sha256sum pinfold[-_]$(VERSION)[-+.]* > SHA256SUMS

push: check-chart push-image push-chart ## Push the image and the chart that were built for REGISTRY

check-chart: check-registry
	@$(ANY_HELM) show values ./dist/$(NAME).tgz | grep -Fx '  repository: $(REPOSITORY)' > /dev/null || \
		{ echo "dist/ has no chart for $(REGISTRY); run: make image chart REGISTRY=$(REGISTRY)" >&2; exit 2; }

push-image: check-registry ## Push only the image
	$(BUILDER) push $(PUSH_FLAGS) $(IMAGE)

# Joins the images that two machines have pushed with IMAGE_SUFFIX. It always uses Buildah.
push-index: check-registry
	buildah manifest rm localhost/pinfold-index > /dev/null 2>&1 || true
	buildah manifest create $(PUSH_FLAGS) localhost/pinfold-index docker://$(IMAGE)-amd64 docker://$(IMAGE)-arm64
	buildah manifest push $(PUSH_FLAGS) --format=oci --all --rm localhost/pinfold-index docker://$(IMAGE)

# Docker Hub does not accept a repository name with three parts, and on Amazon ECR, you must first create REGISTRY/charts/pinfold. On
# Quay, the first push fails with status 401 under some Helm versions from 3.18.
push-chart: check-chart ## Push only the chart, for tools that need its address
	$(ANY_HELM) push $(if $(IS_PLAIN_HTTP),--plain-http) dist/$(NAME).tgz oci://$(REGISTRY)/charts
