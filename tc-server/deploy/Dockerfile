# The coordinator's image. Build it from the repository root:
#   docker build -f tc-server/deploy/Dockerfile -t atone-tc .
# Put tc.toml into a directory ./atone. Set listen and http to 0.0.0.0:PORT, which requires [tls] and tokens_file.
# Set advertise to the address that others use, and data_dir = "/var/lib/atone/data".
# Paths of certificates and tokens are relative to that directory. Then:
#   chown -R 8091 atone
#   docker run -v ./atone:/etc/atone:ro -v atone-tc:/var/lib/atone -p 8091:8091 -p 7091:7091 atone-tc
FROM rust:1-bookworm AS build
WORKDIR /atone
COPY . .
RUN cargo build --profile dist --locked -p atone-tc-server --bin atone-tc --bin atone

FROM debian:bookworm-slim
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 8091 --home-dir /var/lib/atone --create-home atone
COPY --from=build /atone/target/dist/atone-tc /atone/target/dist/atone /usr/local/bin/
USER atone
VOLUME /var/lib/atone
WORKDIR /etc/atone
# listen and http of tc.toml.
EXPOSE 8091 7091
# Checks liveness, not readiness. With [tls] the port uses HTTPS, and its certificate need not name this address.
HEALTHCHECK CMD ["sh", "-c", "curl -fsk --max-time 3 https://127.0.0.1:7091/v1/health/alive || curl -fs --max-time 3 http://127.0.0.1:7091/v1/health/alive"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["atone-tc"]
CMD ["--config", "/etc/atone/tc.toml"]
