<?php

declare(strict_types=1);

/** Runs a request's handler in one local transaction, and sends its output after the commit. */
function inRequestTransaction(PDO $database, callable $handler): void
{
    if ($database->getAttribute(PDO::ATTR_DRIVER_NAME) === 'mysql') {
        // After a deadlock, each further statement would otherwise commit by itself.
        $database->setAttribute(PDO::ATTR_AUTOCOMMIT, false);
    }
    ob_start();
    $database->beginTransaction();
    try {
        $database->exec('SAVEPOINT request');
        $handler();
        $database->exec('RELEASE SAVEPOINT request');
        $database->commit();
    } catch (Throwable $error) {
        ob_end_clean();
        http_response_code(500);
        $database->exec('ROLLBACK');
        throw $error;
    }
    ob_end_flush();
}
