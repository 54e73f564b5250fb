<?php

// A POST takes a list such as [{"text": "local", "number": 7}], and adds those entries.

declare(strict_types=1);

require __DIR__ . '/AtonePdo.php';

$driver = getenv('FAMILY') === 'postgres' ? 'pgsql' : 'mysql';
$database = new AtonePdo("$driver:host=127.0.0.1;port=" . getenv('PROXY_PORT') . ';dbname=shop', 'app', 'app-password');
$database->joinRequest();

foreach (json_decode((string) file_get_contents('php://input'), flags: JSON_THROW_ON_ERROR) as $step) {
    if ($step->text === 'local') {
        $database->beginTransaction();
    }
    $database->prepare('INSERT INTO entry (id) VALUES (?)')->execute([$step->number]);
    if ($database->inTransaction()) {
        $database->commit();
    }
}
