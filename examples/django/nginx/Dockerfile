FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y \
        --no-install-recommends nginx \
    && rm -rf /var/lib/apt/lists/*
EXPOSE 80
# After SIGQUIT, nginx completes the current requests. After SIGTERM, it would drop them.
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]
