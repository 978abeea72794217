FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends ca-certificates curl \
    && rm -rf /var/lib/apt/lists/*
COPY --from=mambaorg/micromamba:2 /bin/micromamba /usr/local/bin/
RUN micromamba create -y -p /opt/env -c conda-forge couchdb=3 \
    && micromamba clean -y --force-pkgs-dirs
RUN useradd --system --create-home --home-dir /var/lib/couchdb couchdb
COPY couchdb.ini /etc/
COPY --chmod=755 start /usr/local/bin/
USER couchdb
EXPOSE 5984
CMD ["start"]
