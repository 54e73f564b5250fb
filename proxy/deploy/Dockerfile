# The proxy's image. Build it from the repository root:
#   docker build -f proxy/deploy/Dockerfile -t atone-proxy .
# Put proxy.toml into a directory ./atone. Set http and each listen to 0.0.0.0:PORT, so that published ports work.
# If a PostgreSQL service account cannot read pg_hba.conf, also set allow_from, such as ["172.16.0.0/12"] for Docker's networks.
# Paths of certificates and passwords are relative to that directory. Then:
#   chown -R 8091 atone
#   docker run -v ./atone:/etc/atone:ro -v atone-proxy:/var/lib/atone -p 13306:13306 -p 7092:7092 atone-proxy
FROM rust:1-bookworm AS build
WORKDIR /atone
COPY . .
RUN cargo build --profile dist --locked -p atone-proxy -p atone-tc-server --bin atone-proxy --bin atone

FROM debian:bookworm-slim
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 8091 --home-dir /var/lib/atone --create-home atone
COPY --from=build /atone/target/dist/atone-proxy /atone/target/dist/atone /usr/local/bin/
USER atone
# The default data_dir, for the generated certificate and an embedded coordinator.
ENV ATONE_DATA_DIR=/var/lib/atone/data
# Freed memory goes back to the system after 10 ms. Until then it counts towards a limit (docs/sizing.md).
ENV MIMALLOC_PURGE_DELAY=10
VOLUME /var/lib/atone
WORKDIR /etc/atone
# http of proxy.toml.
EXPOSE 7092
# Checks liveness. Load balancers check readiness at /v1/health/serving.
HEALTHCHECK CMD ["curl", "--fail", "--silent", "--max-time", "3", "http://127.0.0.1:7092/v1/health/alive"]
# Allow more time than shutdown_delay_s, client_wait_s and drain_timeout_s together: docker stop --time 410
STOPSIGNAL SIGTERM
ENTRYPOINT ["atone-proxy"]
CMD ["--config", "/etc/atone/proxy.toml"]
