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
# The wildcard makes dist/roster optional, because the `final` stage supplies its own binary.
COPY LICENSE dist/roster* /opt/roster/
ENV PATH=/opt/roster:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
USER roster
VOLUME /var/lib/roster
EXPOSE 7400 7500
# On SIGTERM, a node transfers leadership, closes its watches and exits with status 0 within 10 s.
STOPSIGNAL SIGTERM
ENTRYPOINT ["/opt/roster/roster"]
CMD ["--help"]

FROM ${BUILDER} AS builder
RUN apt-get update \
    && apt-get install -y --no-install-recommends g++ libclang-dev \
    && rm -rf /var/lib/apt/lists/*
WORKDIR /source
COPY . .
RUN scripts/build && cp --dereference bin/roster /usr/local/bin/roster

FROM runtime AS final
COPY --from=builder /usr/local/bin/roster /opt/roster/roster
