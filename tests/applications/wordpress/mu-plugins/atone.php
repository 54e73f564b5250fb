<?php
// All that WordPress needs for Atone: each statement gets the xid of its request as a tag.

add_filter('query', function ($sql) {
    $xid = $_SERVER['HTTP_ATONE_XID'] ?? '';
    return preg_match('/^[0-9A-Z]{26}$/D', $xid) ? "$sql\n/*atone_xid='$xid'*/" : $sql;
});
