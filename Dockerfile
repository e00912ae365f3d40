# The container image: Python, the locked dependencies, mnc and the Postgres sink, running as an
# unprivileged user.
#
# docs/deployment.md says how to build it, what it needs to run, and what its volume is for.

FROM python:3.11-slim-bookworm AS build
ENV PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1 \
    PIP_NO_INPUT=1
WORKDIR /build
# A compiler for mnc's C extension. The final image doesn't need it.
# hadolint ignore=DL3008
RUN apt-get update \
    && apt-get install --yes --no-install-recommends gcc libc6-dev \
    && rm -rf /var/lib/apt/lists/*
COPY locks/build.txt locks/serve.txt locks/otel.txt locks/sink.txt locks/
# The lock file to install: "otel", or "serve" to leave out tracing. Users can't add a package to a
# published image.
ARG LOCK=otel
# Install dependencies before copying the source, so that source changes reuse this layer.
RUN python -m venv tools \
    && tools/bin/pip install --require-hashes --requirement locks/build.txt \
    && python -m venv --without-pip /app \
    && tools/bin/pip --python /app/bin/python install --require-hashes \
        --requirement "locks/${LOCK}.txt" --requirement locks/sink.txt
COPY pyproject.toml hatch_build.py README.md LICENSE ./
COPY src src
COPY docs docs
COPY clients/python clients/python
RUN tools/bin/pip wheel --no-deps --no-build-isolation --wheel-dir dist . ./clients/python \
    && tools/bin/pip --python /app/bin/python install --no-deps dist/*.whl \
    && /app/bin/mnc --version \
    && /app/bin/mnc-postgres --help >/dev/null

FROM python:3.11-slim-bookworm
ARG VERSION=unknown
ARG REVISION=unknown
ARG SOURCE=unknown
LABEL org.opencontainers.image.title="mnc" \
      org.opencontainers.image.description="Change data capture from MongoDB to NATS JetStream: exactly once and in order." \
      org.opencontainers.image.licenses="MIT" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}" \
      org.opencontainers.image.source="${SOURCE}"
COPY --from=build /app /app
# The user is numeric, so that Kubernetes can verify runAsNonRoot. A new volume inherits the
# folder's mode, which lets a platform run the container as any other user.
RUN install --directory --owner=10001 --group=10001 --mode=1777 /var/lib/mnc
ENV PATH=/app/bin:$PATH \
    PYTHONDONTWRITEBYTECODE=1 \
    RAFT_LOG_PATH=/var/lib/mnc
USER 10001:10001
WORKDIR /var/lib/mnc
VOLUME /var/lib/mnc
EXPOSE 3000
STOPSIGNAL SIGTERM
# Probe /livez, because a restart doesn't bring MongoDB or NATS back. The sink passes if it runs
# with --http-port 3000. -P keeps the working directory, which anyone can write to, out of sys.path.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10s --retries=3 \
    CMD ["python", "-P", "-m", "mnc.health_check"]
ENTRYPOINT ["mnc"]
CMD ["serve"]
