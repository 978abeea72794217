<?php
define('DB_HOST', 'db');
define('DB_NAME', 'wordpress');
define('DB_USER', 'wordpress');
define('DB_PASSWORD', trim(file_get_contents('/run/secrets/db_password')));
define('DB_CHARSET', 'utf8mb4');
$table_prefix = 'wp_';

define('WP_HOME', getenv('SITE_URL'));
define('WP_SITEURL', WP_HOME);
define('WP_CONTENT_DIR', '/var/lib/wordpress/wp-content');
// Plugins and themes are installed in the volume. WordPress itself is updated with the image.
define('FS_METHOD', 'direct');
define('WP_AUTO_UPDATE_CORE', false);
// The service "cron" runs the scheduled tasks.
define('DISABLE_WP_CRON', true);

// Behind a proxy that terminates TLS, WordPress would otherwise redirect to HTTPS for ever.
if (($_SERVER['HTTP_X_FORWARDED_PROTO'] ?? '') === 'https') {
    $_SERVER['HTTPS'] = 'on';
}

require_once ABSPATH . 'wp-settings.php';
