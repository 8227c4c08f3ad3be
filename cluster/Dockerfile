# Builds the image from source or from a prebuilt binary:
#
#   docker build -f cluster/Dockerfile .                    from source (stage `final`)
#   docker build -f cluster/Dockerfile --target runtime .   with the binary dist/roster
#
# The binary needs only libc, libgcc and libstdc++ (for RocksDB), which every Debian image has. No packages are
# installed, so the second command needs no network.
#
# The node runs as user 7400, which must be able to read the files for --tls and --restore. The image has no root
# certificates, so `roster` needs --ca for TLS. With ROSTER_DATA_DIR set, it uses the node's admin socket instead.

ARG BASE=debian:12-slim
ARG BUILDER=rust:1-bookworm

FROM ${BASE} AS runtime
RUN useradd --system --uid 7400 --home-dir /var/lib/roster --shell /usr/sbin/nologin roster \
    && install -d -o roster -g roster -m 0700 /var/lib/roster
# The wildcard makes dist/ optional, because the `final` stage supplies its own binary.
COPY LICENSE dis[t]/roster /opt/roster/
ENV PATH=/opt/roster:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
USER roster
VOLUME /var/lib/roster
EXPOSE 7400 7500
# On SIGTERM, a node transfers leadership, closes its watches and exits with status 0 within 10 s.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/opt/roster/roster"]
CMD ["--help"]

# /skeleton is the workspace with empty crates. An edit of the source leaves it unchanged, so Docker reuses the layers
# that it has built from it. Cache mounts would be shorter, but they need BuildKit.
FROM ${BASE} AS inputs
COPY . /source
RUN cd /source && rm -rf LICENSE dist && mkdir /skeleton \
    && cp -r --parents .cargo scripts Cargo.lock /skeleton \
    && find . \( -name Cargo.toml -o -name lib.rs -o -name main.rs -o -name build.rs \
        -o -path '*/bin/*.rs' -o -path '*/examples/*.rs' \) -exec cp --parents -t /skeleton {} + \
    && echo '#[allow(dead_code)] fn main() {}' | tee $(find /skeleton -name '*.rs')

FROM ${BUILDER} AS builder
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ libclang-dev \
    && rm -rf /var/lib/apt/lists/*
SHELL ["bash", "-c"]
WORKDIR /source
COPY --from=inputs /skeleton .
RUN scripts/rocksdb
# A profile of Cargo.toml: `release`, or `quick`, which compiles faster but is too slow for heavy load.
ARG PROFILE=release
RUN if [ "$PROFILE" != quick ]; then echo --features=kubernetes; fi >/features
RUN . scripts/lib/env.sh && cargo build --profile "$PROFILE" --locked --bin roster $(cat /features)
COPY --from=inputs /source .
# Cargo compares modification times, and the real files may be older than the build of the empty ones.
RUN find . -name '*.rs' -exec touch {} + \
    && . scripts/lib/env.sh && cargo build --profile "$PROFILE" --locked --bin roster $(cat /features) \
    && cp "$CARGO_TARGET_DIR/${PROFILE/#dev/debug}/roster" /usr/local/bin/roster

FROM runtime AS final
COPY --from=builder /usr/local/bin/roster /opt/roster/roster
