package main

import (
	"context"
	"database/sql"
	"errors"
	"log"
	"reflect"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
)

const returning = insert + " RETURNING id"

// Every exported method of database/sql and of pgx's pool is in one of these lists.
const (
	written = "ExecContext QueryContext QueryRowContext PrepareContext StmtContext Exec Query QueryRow SendBatch CopyFrom"
	// Raw, Hijack and PgConn hand out the driver's own connection, which the rules exempt.
	others = `Acquire AcquireAllIdle AcquireFunc Begin BeginTx Close Commit Config Conn Deallocate DeallocateAll Driver
		Hijack IsClosed LargeObjects LoadType LoadTypes PgConn Ping PingContext Prepare Raw Release Reset Rollback
		SetConnMaxIdleTime SetConnMaxLifetime SetMaxIdleConns SetMaxOpenConns Stat Stats Stmt TypeMap WaitForNotification`
)

func init() {
	for _, one := range []any{&sql.DB{}, &sql.Conn{}, &sql.Tx{}, &sql.Stmt{}, &pgxpool.Pool{}, &pgxpool.Conn{}, &pgxpool.Tx{}, &pgx.Conn{}} {
		for method := range reflect.TypeOf(one).Methods() {
			if !slices.Contains(strings.Fields(written+" "+others), method.Name) {
				log.Fatalf("unknown method: %T.%s", one, method.Name)
			}
		}
	}
}

func errorOf[T any](_ T, err error) error { return err }

func drain[R interface {
	Next() bool
	Err() error
}](rows R, err error) error {
	if err != nil {
		return err
	}
	for rows.Next() {
	}
	return rows.Err()
}

// writeByAnyMethod uses one method for three numbers in a row: outside a transaction, with a commit, and with a rollback.
func writeByAnyMethod(ctx context.Context, id int) error {
	db := client.DB
	statement := must(db.PrepareContext(context.Background(), returning))
	defer statement.Close()
	// Without a context, the methods of database/sql are covered only within a local transaction.
	local := func(write func(*sql.Tx) error) func() error {
		return func() error {
			tx := must(db.BeginTx(ctx, nil))
			return errors.Join(write(tx), tx.Commit())
		}
	}
	var batch pgx.Batch
	batch.Queue(insert, id)
	writers := []func() error{
		func() error { return errorOf(db.ExecContext(ctx, insert, id)) },
		func() error { return drain(db.QueryContext(ctx, returning, id)) },
		func() error { return db.QueryRowContext(ctx, returning, id).Scan(&id) },
		func() error { return errorOf(statement.ExecContext(ctx, id)) },
		func() error { return drain(statement.QueryContext(ctx, id)) },
		func() error { return statement.QueryRowContext(ctx, id).Scan(&id) },
		local(func(tx *sql.Tx) error { return errorOf(tx.Exec(insert, id)) }),
		local(func(tx *sql.Tx) error { return drain(tx.Query(returning, id)) }),
		local(func(tx *sql.Tx) error { return tx.QueryRow(returning, id).Scan(&id) }),
		local(func(tx *sql.Tx) error { return errorOf(tx.StmtContext(ctx, statement).Exec(id)) }),
		func() error { return errorOf(pool.Exec(ctx, insert, id)) },
		func() error { return drain(pool.Query(ctx, returning, id)) },
		func() error { return pool.QueryRow(ctx, returning, id).Scan(&id) },
		func() error { return pool.SendBatch(ctx, &batch).Close() },
		func() error {
			return errorOf(pool.CopyFrom(ctx, pgx.Identifier{"entry"}, []string{"id"}, pgx.CopyFromRows([][]any{{id}})))
		},
	}
	return writers[id/3%len(writers)]()
}
