<?php
define('DB_NAME', 'shop');
define('DB_USER', 'app');
define('DB_PASSWORD', 'app-password');
define('DB_HOST', '127.0.0.1:' . getenv('DATABASE_PORT'));
define('DB_CHARSET', 'utf8mb4');
define('WP_HOME', 'http://127.0.0.1:' . getenv('USERS_PORT'));
define('WP_SITEURL', WP_HOME);
// Allows application passwords without TLS.
define('WP_ENVIRONMENT_TYPE', 'local');
define('WP_HTTP_BLOCK_EXTERNAL', true);
define('AUTOMATIC_UPDATER_DISABLED', true);
define('WP_CRON_LOCK_TIMEOUT', 5);
define('DISABLE_WP_CRON', PHP_SAPI == 'cli');
$table_prefix = 'wp_';

require_once ABSPATH . 'wp-settings.php';
