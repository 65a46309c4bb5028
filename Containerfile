# One node in a container: podman build --format docker --tag txvbcast . (or docker build --file Containerfile ...)
# See docs/operations/install.md for how to run it. The image installs the Debian package, so both have the same paths.
FROM docker.io/library/debian:13-slim AS build
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates gcc libc6-dev libvirt-dev pkg-config
# With micromamba, scripts/deb downloads the Python 3.15 that the package carries.
COPY --from=docker.io/mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
COPY . /source
RUN DPKG_DEB_COMPRESSOR_LEVEL=1 /source/scripts/deb /package

FROM docker.io/library/debian:13-slim
# A fixed uid, so that files on the host can be chowned to this user.
RUN useradd --system --uid 840 --user-group --home-dir /var/lib/txvbcast --shell /usr/sbin/nologin txvbcast
RUN --mount=type=bind,from=build,source=/package,target=/package \
    apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates netbase tzdata /package/*.deb \
    && rm -rf /var/lib/apt/lists/*
# The commands of hooks and actions can use the package's python3.
ENV PATH=$PATH:/usr/lib/txvbcast/bin
# Kubernetes can verify runAsNonRoot only for a numeric user.
USER 840
VOLUME /var/lib/txvbcast
HEALTHCHECK --start-period=10m CMD ["vbcast", "status"]
# The node runs as PID 1: it handles SIGTERM and reaps orphaned processes.
ENTRYPOINT ["/usr/lib/txvbcast/bin/twistd", "-n", "vbcast", "--config"]
CMD ["/etc/txvbcast/node1.yaml"]
