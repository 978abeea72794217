FROM debian:bookworm-slim
RUN apt-get update \
    && DEBIAN_FRONTEND=noninteractive apt-get install -y \
        --no-install-recommends apache2 curl libapache2-mod-php wordpress wordpress-theme-twentytwentythree \
    && rm -rf /var/lib/apt/lists/*
COPY site.conf /etc/apache2/sites-available/000-default.conf
COPY wp-config.php /usr/share/wordpress/
RUN chown -R www-data:www-data /var/lib/wordpress/wp-content \
    && ln -sf /dev/stderr /var/log/apache2/error.log
WORKDIR /usr/share/wordpress
EXPOSE 80
# After SIGWINCH, Apache completes the current requests. After SIGTERM, it would drop them.
STOPSIGNAL SIGWINCH
COPY --chmod=755 start /usr/local/bin/
CMD ["start"]
