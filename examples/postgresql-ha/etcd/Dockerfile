FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends curl etcd-client etcd-server \
    && rm -rf /var/lib/apt/lists/*
COPY --chmod=755 start check-health /usr/local/bin/
USER etcd
CMD ["start"]
