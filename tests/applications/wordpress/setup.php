<?php
// Creates the tables, the given number of editors, and some terms. Prints their logins and ids as JSON.

define('WP_INSTALLING', true);
$_SERVER['HTTP_HOST'] = '127.0.0.1';
require 'wp-load.php';
require ABSPATH . 'wp-admin/includes/upgrade.php';

wp_install('Blog', 'admin', 'admin@example.invalid', false, '', 'password');
update_option('ping_sites', '');
update_option('default_pingback_flag', 0);
update_option('permalink_structure', '/%postname%/');
delete_option('rewrite_rules');

$site = [];
foreach (range(1, (int) $argv[1]) as $number) {
    $name = "editor$number";
    $id = wp_insert_user(['user_login' => $name, 'user_pass' => 'password', 'user_email' => "$name@example.invalid", 'role' => 'editor']);
    $site['logins'][] = "$name:" . WP_Application_Passwords::create_new_application_password($id, ['name' => 'test'])[0];
}
foreach (range(1, 3) as $number) {
    $site['categories'][] = wp_insert_term("category$number", 'category')['term_id'];
}
foreach (range(1, 6) as $number) {
    $site['tags'][] = wp_insert_term("tag$number", 'post_tag')['term_id'];
}
echo json_encode($site);
