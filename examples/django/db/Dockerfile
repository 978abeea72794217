FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends postgresql-15 \
    && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/15
ENV PATH=/usr/lib/postgresql/15/bin:$PATH PGDATA=/var/lib/postgresql/data LANG=C.UTF-8
COPY --chmod=755 start /usr/local/bin/
USER postgres
EXPOSE 5432
# After SIGTERM, PostgreSQL would wait for all clients to disconnect.
STOPSIGNAL SIGINT
CMD ["start"]
