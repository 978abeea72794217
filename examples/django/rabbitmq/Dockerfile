FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y \
        --no-install-recommends rabbitmq-server \
    && rm -rf /var/lib/apt/lists/*
ENV PATH=/usr/lib/rabbitmq/bin:$PATH HOME=/var/lib/rabbitmq LANG=C.UTF-8
COPY rabbitmq.conf /etc/rabbitmq/
USER rabbitmq
EXPOSE 5672
CMD ["rabbitmq-server"]
