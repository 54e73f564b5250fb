<?php
// Keeps the site off the network, and fails a request on purpose after its writes.

const PLANNED_FAILURE = 418;

add_filter('pre_wp_mail', '__return_true');
add_filter('comment_flood_filter', '__return_false', 99);
add_filter('pre_http_request', function ($response, $arguments, $url) {
    return str_starts_with($url, WP_HOME . '/') ? $response : new WP_Error('offline', 'offline');
}, 1, 3);
remove_action('init', 'wp_schedule_update_checks');
add_action('init', fn() => remove_all_actions('wp_site_health_scheduled_check'), 1);

add_filter('rest_post_dispatch', function ($response) {
    if (isset($_SERVER['HTTP_FAIL']) && $response->get_status() < 400) {
        $response->set_status(PLANNED_FAILURE);
    }
    return $response;
});
