FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y \
        --no-install-recommends mariadb-server \
    && rm -rf /var/lib/apt/lists/* /var/lib/mysql/*
RUN install -d -o mysql -g mysql /run/mysqld
COPY --chmod=755 start /usr/local/bin/
USER mysql
EXPOSE 3306
CMD ["start"]
