# The image of a Meshfold node. Build it with `docker build -t meshfold .`, or with your own base images:
#
#   docker build --build-arg BASE=registry.example/python:3.14 --build-arg BUILDER=registry.example/rust -t meshfold .
#
# BASE is the base of the final image. It needs Python 3.14 or newer with venv, GNU coreutils and find, and glibc 2.34 or newer (Debian 12, RHEL 9).
# BUILDER compiles the wheel. It needs Rust 1.100 or newer and a C linker.
# NATS is the official image from which /nats-server is copied. A node starts it for `meshfold up`, and for a link with `listen`.
# All must have the same architecture. BuildKit is not needed, so older Docker engines can build the image too.
ARG BASE=python:3.14-slim
ARG BUILDER=rust:1-slim-bookworm
ARG NATS=nats:2.15.4

FROM ${NATS} AS nats

# The engine takes minutes to compile. It gets only its own sources, so that a change to the Python code does not repeat that.
FROM ${BUILDER} AS engine-sources
COPY . /all
WORKDIR /all
RUN mkdir /src && cp -a --parents Cargo.* native \
    core/Cargo.toml core/src core/stores security/Cargo.toml security/src consensus/Cargo.toml consensus/src /src

FROM ${BASE} AS build-tools
COPY tools/requirements/build.txt /tmp/build.txt
RUN python3 -m venv /opt/build \
    && /opt/build/bin/pip install --no-cache-dir --disable-pip-version-check --require-hashes -r /tmp/build.txt

# For the stable ABI, maturin needs no Python.
FROM ${BUILDER} AS engine
WORKDIR /src
COPY --from=build-tools /opt/build/bin/maturin /usr/local/bin/
COPY --from=engine-sources /src .
RUN maturin build --release --locked --strip --compatibility linux --manifest-path native/Cargo.toml --out /engine && rm -r target

FROM build-tools AS wheel
WORKDIR /src
COPY --from=engine /engine /engine
COPY . .
RUN ENGINE_WHEEL=$(echo /engine/*.whl) /opt/build/bin/hatchling build --target wheel --directory /dist

# Create the virtual environment on BASE, because it refers to the Python interpreter there.
FROM ${BASE} AS environment
RUN python3 -m venv /opt/meshfold
COPY tools/requirements/run.txt /tmp/run.txt
RUN /opt/meshfold/bin/pip install --no-cache-dir --disable-pip-version-check --no-compile --require-hashes -r /tmp/run.txt
COPY --from=nats /nats-server /opt/meshfold/bin/
COPY --from=wheel /dist /src/Cargo.lock /src/tools/sbom.py /tmp/dist/
# To keep the image small, bytecode has lines but no columns, and large packages that a node does not import get none.
# Type stubs and the sources of compiled modules are removed, and so is the part of zstandard for PyPy.
RUN /opt/meshfold/bin/pip install --no-cache-dir --disable-pip-version-check --no-compile --no-deps /tmp/dist/*.whl \
    && /opt/meshfold/bin/pip uninstall --yes --quiet pip setuptools \
    && cd /opt/meshfold/lib/*/site-packages \
    && rm -f zstandard/*cffi* \
    && find . \( -name '*.py[ix]' -o -name '*.px[di]' -o -name '*.h' -o -name '*.cc' -o -path './meshfold_*/*.md' \) -delete \
    && /opt/meshfold/bin/python -X no_debug_ranges -m compileall -q \
        -x '/(cffi|markdown_it|meshfold_library|meshfold_testing|pycparser|pydantic/v1|pygments/(formatters|lexers|styles)|pymodbus/server|rich/_unicode_data|semconv/_incubating|serial/tools|meshfold_actors/reflow|meshfold_connectors/conformance)/|/_backends/_trio|/uts46data|/psutil/_ps(aix|bsd|osx|sunos|windows)' \
        "$PWD" \
    && /opt/meshfold/bin/python /tmp/dist/sbom.py /tmp/dist/Cargo.lock /opt/meshfold/bin/nats-server >/opt/meshfold/sbom.cdx.json

# Remove debug information. The result is one tree, because COPY does not keep the mode of the folder that it is given.
FROM ${BUILDER} AS files
COPY --from=environment /opt/meshfold /files/opt/meshfold
# Any user can create the state directory. `meshfold init --server-config` can write the configuration of a NATS server to /broker.
RUN cd /files/opt/meshfold \
    && find bin/nats-server lib \( -name nats-server -o -name '*.so' \) -exec strip {} + \
    && mkdir -p -m 1777 /files/var/lib/meshfold /files/broker

FROM ${BASE}
LABEL org.opencontainers.image.title="meshfold" \
    org.opencontainers.image.description="A node of a Meshfold mesh" \
    org.opencontainers.image.licenses="Apache-2.0"
COPY --from=files /files /
ENV PATH=/opt/meshfold/bin:$PATH \
    PYTHONUNBUFFERED=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    HOME=/var/lib/meshfold \
    MESHFOLD_STATE_DIR=/var/lib/meshfold/node \
    MESHFOLD_HEALTH_LISTEN=0.0.0.0:8080 \
    MESHFOLD_LOG_FORMAT=json
# Use a numeric id: Kubernetes cannot check whether a user name is root.
USER 65532:65532
WORKDIR /var/lib/meshfold
# A node writes only to this folder, so the rest of the file system can be read-only.
VOLUME /var/lib/meshfold
EXPOSE 8080
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s --retries=3 CMD ["meshfold", "node", "health"]
# Process 1 loses a signal that arrives before its handler is set, unless the signal is blocked.
ENTRYPOINT ["env", "--block-signal=TERM", "meshfold"]
CMD ["node", "run"]
