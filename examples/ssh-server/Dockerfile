FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends openssh-server \
    && rm -rf /var/lib/apt/lists/* /etc/ssh/ssh_host_*
RUN useradd --create-home --shell /bin/bash --password '*' guest && mkdir -p /run/sshd
COPY sshd_config /etc/ssh/
COPY --chmod=755 start /usr/local/bin/
EXPOSE 22
CMD ["start"]
