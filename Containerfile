# One node in a container: podman build --format docker --tag txvbcast . (or docker build --file Containerfile ...)
# See docs/operations/install.md for how to run it. The image installs the Debian package, so both have the same paths.
FROM docker.io/library/python:3.14-slim AS build
COPY . /source
RUN /source/scripts/deb /package

FROM docker.io/library/python:3.14-slim
# The base image has no bytecode, and the node's user cannot write it, so every command would compile it again.
RUN python3 -m compileall -q -x /site-packages/ /usr/local/lib/python3.14
# A fixed uid, so that files on the host can be chowned to this user.
RUN useradd --system --uid 840 --user-group --home-dir /var/lib/txvbcast --shell /usr/sbin/nologin txvbcast
RUN --mount=type=bind,from=build,source=/package,target=/package \
    apt-get update \
    && apt-get install --yes --no-install-recommends /package/*.deb \
    && rm -rf /var/lib/apt/lists/*
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 840
VOLUME /var/lib/txvbcast
HEALTHCHECK --start-period=10m CMD ["vbcast", "status"]
# The node runs as PID 1: it handles SIGTERM and reaps orphaned processes.
ENTRYPOINT ["/usr/lib/txvbcast/bin/twistd", "-n", "vbcast", "--config"]
CMD ["/etc/txvbcast/node1.yaml"]
