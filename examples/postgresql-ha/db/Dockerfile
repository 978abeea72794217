FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends curl etcd-client patroni postgresql-15 python3-etcd \
    && rm -rf /var/lib/apt/lists/* /var/lib/postgresql/15 /etc/patroni \
    && install -d -o postgres /archive /etc/patroni
ENV PATH=/usr/lib/postgresql/15/bin:$PATH PGDATA=/var/lib/postgresql/data LANG=C.UTF-8 \
    PATRONICTL_CONFIG_FILE=/etc/patroni \
    ETCDCTL_API=2 ETCDCTL_ENDPOINTS=http://db-etcd-1:2379,http://db-etcd-2:2379,http://db-etcd-3:2379
COPY --chmod=644 patroni.yml /etc/patroni/
COPY --chmod=755 bin/* /usr/local/bin/
USER postgres
EXPOSE 5432
CMD ["start"]
