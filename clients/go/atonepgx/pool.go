// Package atonepgx puts the statements of pgx's own pool into the global transaction of their context.
package atonepgx

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"atone.example/atone"
	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/multitracer"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/jackc/pgx/v5/pgxpool"
)

const (
	// boundKey marks, in a connection's custom data, that its session is bound to a global transaction.
	boundKey        = "atone"
	leaveTimeout    = 5 * time.Second
	unknownFunction = "42883"
)

// New is like [pgxpool.New]. The address must lead straight to the proxy.
func New(ctx context.Context, address string) (*pgxpool.Pool, error) {
	config, err := pgxpool.ParseConfig(address)
	if err != nil {
		return nil, err
	}
	return pgxpool.NewWithConfig(ctx, Configure(config))
}

// Configure adds its hooks to those that the configuration has, and returns that configuration.
//
// A connection joins the transaction of the context with which it is acquired, and leaves it when it is released. So
// all statements, batches and copies are covered, and keep their texts. That binds the session, which PgBouncer in
// transaction mode does not allow.
func Configure(config *pgxpool.Config) *pgxpool.Config {
	prepare, afterRelease := config.PrepareConn, config.AfterRelease
	// The pool ignores this older hook once PrepareConn is set.
	if before := config.BeforeAcquire; prepare == nil && before != nil {
		prepare = func(ctx context.Context, conn *pgx.Conn) (bool, error) { return before(ctx, conn), nil }
	}
	config.PrepareConn = func(ctx context.Context, conn *pgx.Conn) (bool, error) {
		if prepare != nil {
			if isUsable, err := prepare(atone.Detached(ctx), conn); !isUsable || err != nil {
				return isUsable, err
			}
		}
		return join(ctx, conn.PgConn())
	}
	config.AfterRelease = func(conn *pgx.Conn) bool {
		return leave(conn.PgConn()) == nil && (afterRelease == nil || afterRelease(conn))
	}
	tracers := []pgx.QueryTracer{tracer{}}
	if own := config.ConnConfig.Tracer; own != nil {
		tracers = append(tracers, own)
	}
	config.ConnConfig.Tracer = multitracer.New(tracers...)
	return config
}

// join reports whether the connection is still usable, and the error for the statement that wants it.
func join(ctx context.Context, conn *pgconn.PgConn) (bool, error) {
	xid, isActive := atone.Current(ctx)
	if !isActive {
		return true, nil
	}
	// A well-formed xid has only letters and digits.
	err := conn.Exec(ctx, "SELECT atone_join('"+xid+"')").Close()
	if err == nil {
		conn.CustomData()[boundKey] = true
		return true, nil
	}
	// After any other error, it is not known whether the session is bound.
	var refusal *pgconn.PgError
	isRefused := errors.As(err, &refusal)
	if isRefused && refusal.Code == unknownFunction {
		err = fmt.Errorf("%w: %w", atone.ErrNotAtone, err)
	}
	return isRefused, err
}

func leave(conn *pgconn.PgConn) error {
	if conn.CustomData()[boundKey] == nil {
		return nil
	}
	delete(conn.CustomData(), boundKey)
	ctx, cancel := context.WithTimeout(context.Background(), leaveTimeout)
	defer cancel()
	return conn.Exec(ctx, "SELECT atone_leave()").Close()
}

// tracer tells the transaction of its writes and lock errors.
type tracer struct{}

func (tracer) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	return start(ctx, conn, data.SQL)
}

func (tracer) TraceQueryEnd(ctx context.Context, _ *pgx.Conn, data pgx.TraceQueryEndData) {
	atone.Observe(ctx, "SELECT", data.Err)
}

func (tracer) TraceBatchStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	var statements []string
	for _, query := range data.Batch.QueuedQueries {
		statements = append(statements, query.SQL)
	}
	return start(ctx, conn, statements...)
}

func (tracer) TraceBatchQuery(context.Context, *pgx.Conn, pgx.TraceBatchQueryData) {}

func (tracer) TraceBatchEnd(ctx context.Context, _ *pgx.Conn, data pgx.TraceBatchEndData) {
	atone.Observe(ctx, "SELECT", data.Err)
}

func (tracer) TraceCopyFromStart(ctx context.Context, conn *pgx.Conn, _ pgx.TraceCopyFromStartData) context.Context {
	return start(ctx, conn, "COPY")
}

func (tracer) TraceCopyFromEnd(ctx context.Context, _ *pgx.Conn, data pgx.TraceCopyFromEndData) {
	atone.Observe(ctx, "SELECT", data.Err)
}

// start records statements. It stops those of a global transaction on a connection that has not joined it.
func start(ctx context.Context, conn *pgx.Conn, statements ...string) context.Context {
	for _, statement := range statements {
		atone.Observe(ctx, statement, nil)
	}
	if conn.PgConn().CustomData()[boundKey] != nil {
		return ctx
	}
	if atone.IsActive(ctx) {
		return stop(ctx, errAcquiredOutside)
	}
	for _, statement := range statements {
		if err := atone.RequireContext(ctx, statement); err != nil {
			return stop(ctx, err)
		}
	}
	return ctx
}

// stop returns a context that is cancelled. A tracer has no other way to stop a statement, so the reason is logged too.
func stop(ctx context.Context, reason error) context.Context {
	slog.ErrorContext(ctx, reason.Error())
	cancelled, cancel := context.WithCancelCause(ctx)
	cancel(reason)
	return cancelled
}

var errAcquiredOutside = errors.New("atone: this connection was acquired outside the global transaction; " +
	"call Acquire or Begin inside the block")
