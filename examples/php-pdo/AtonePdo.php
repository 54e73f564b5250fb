<?php

declare(strict_types=1);

/**
 * A PDO whose statements join the global transaction of the request's Atone-Xid header.
 *
 * Use it only for callers that you trust, and never at a public edge. It is for PHP-FPM and other servers that make a new
 * object for each request.
 */
final class AtonePdo extends PDO
{
    private string $tag = '';

    /** Call it once, before the first statement and before any output. */
    public function joinRequest(): void
    {
        $xid = $_SERVER['HTTP_ATONE_XID'] ?? null;
        if (!is_string($xid)) {
            return;
        }
        // The xid goes into SQL, so it must be nothing but an xid.
        if (preg_match('/\A[0-7][0-9A-HJKMNP-TV-Z]{25}\z/i', $xid) !== 1) {
            http_response_code(400);
            exit('the xid is malformed');
        }
        // A plain database would ignore the tags. It does not know this function, so it fails here instead.
        parent::query('SELECT atone_xid()');
        $this->tag = "\n/*atone_xid='$xid'*/";
        header('Atone-Joined: true');
        // This class does not roll back. A caller does not commit after a 5xx without the acknowledgement.
        header_register_callback(static function (): void {
            if (http_response_code() >= 500) {
                header_remove('Atone-Joined');
            }
        });
    }

    /** @param array<int, mixed> $options */
    public function prepare(string $query, array $options = []): PDOStatement|false
    {
        return parent::prepare($this->tagged($query), $options);
    }

    public function query(string $query, ?int $fetchMode = null, mixed ...$fetchModeArgs): PDOStatement|false
    {
        return parent::query($this->tagged($query), $fetchMode, ...$fetchModeArgs);
    }

    public function exec(string $statement): int|false
    {
        return parent::exec($this->tagged($statement));
    }

    private function tagged(string $sql): string
    {
        return $this->tag === '' ? $sql : rtrim($sql, "; \t\r\n") . $this->tag;
    }
}
