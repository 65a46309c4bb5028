# One node in a container: podman build --format docker --tag txvbcast . (or docker build --file Containerfile ...)
# docs/operations/install.md tells how to run it. It is the Debian package, so both have the same folders and commands.
FROM docker.io/library/debian:12-slim AS build
RUN apt-get update && apt-get install --yes --no-install-recommends python3-venv
COPY . /source
RUN /source/scripts/deb /package

FROM docker.io/library/debian:12-slim
# Its number is known, so that files of the host can be given to it.
RUN useradd --system --uid 840 --user-group --home-dir /var/lib/txvbcast --shell /usr/sbin/nologin txvbcast
RUN --mount=type=bind,from=build,source=/package,target=/package \
    apt-get update \
    && apt-get install --yes --no-install-recommends /package/*.deb \
    && rm -rf /var/lib/apt/lists/*
USER txvbcast
VOLUME /var/lib/txvbcast
# Of node 1; $VBCAST_NODE has where another one serves HTTP.
ENV VBCAST_NODE=127.0.0.1:8412
HEALTHCHECK --start-period=10m CMD ["vbcast", "status"]
# The node is process 1: it heeds SIGTERM, and waits for processes whose parents have ended.
ENTRYPOINT ["/usr/lib/txvbcast/bin/twistd", "-n", "vbcast", "--config"]
CMD ["/etc/txvbcast/node1.yaml"]
