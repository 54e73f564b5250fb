<?php

// A POST takes a list such as [{"text": "local", "number": 7}], and adds those entries.

declare(strict_types=1);

require __DIR__ . '/AtonePdo.php';
require __DIR__ . '/request_transaction.php';

$driver = getenv('FAMILY') === 'postgres' ? 'pgsql' : 'mysql';
$database = new AtonePdo("$driver:host=127.0.0.1;port=" . getenv('PROXY_PORT') . ';dbname=shop', 'app', 'app-password');
$database->joinRequest();

function insert(PDO $database, int $id, bool $isLocal): void
{
    if ($isLocal) {
        $database->beginTransaction();
    }
    $database->prepare('INSERT INTO entry (id) VALUES (?)')->execute([$id]);
    if ($isLocal) {
        $database->commit();
    }
}

/** @param list<stdClass> $steps */
function run(PDO $database, array $steps, bool $ignoresErrors = false): void
{
    foreach ($steps as $step) {
        try {
            match ($step->op ?? 'write') {
                'write' => insert($database, $step->number, $step->text === 'local'),
                'add' => $database->prepare('UPDATE account SET n = n + 1 WHERE id = ?')->execute([$step->number]),
                'try' => run($database, $step->steps, true),
                default => throw new RuntimeException('planned'),
            };
        } catch (PDOException $error) {
            if (!$ignoresErrors) {
                throw $error;
            }
        }
    }
}

$steps = json_decode((string) file_get_contents('php://input'), flags: JSON_THROW_ON_ERROR);
if (getenv('ONE_TRANSACTION') === false) {
    run($database, $steps);
} else {
    inRequestTransaction($database, fn () => run($database, $steps));
}
