// The conformance service for net/http, database/sql and GORM.
package main

import (
	"bytes"
	"context"
	"database/sql"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"atone.example/atone"
	_ "github.com/jackc/pgx/v5/stdlib"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
)

type step struct {
	Op     string `json:"op"`
	Text   string `json:"text"`
	Number int    `json:"number"`
	Steps  []step `json:"steps"`
}

type entry struct{ ID int }

func (entry) TableName() string { return "entry" }

type account struct{ ID, N int }

func (account) TableName() string { return "account" }

// loadedKey has, in a request's context, the account of the step load.
type loadedKey struct{}

func pay(ctx context.Context, id int) error {
	paid := *ctx.Value(loadedKey{}).(*account)
	if paid.ID == 0 {
		if err := orm.WithContext(ctx).Take(&paid, id).Error; err != nil {
			return err
		}
	}
	paid.N = 1
	return orm.WithContext(ctx).Save(&paid).Error
}

// withoutContext writes as code does that has forgotten its context, unless that is outside all transactions.
func withoutContext(ctx context.Context, way string, id int) error {
	if atone.IsActive(ctx) {
		ctx = context.Background()
	}
	return write(ctx, proxy.DB, way, id)
}

var (
	isPostgres    = os.Getenv("FAMILY") == "postgres"
	proxy, direct = open("PROXY_PORT"), open("DIRECT_PORT")
	mark          = map[bool]string{true: "$1", false: "?"}[isPostgres]
	insert        = "INSERT INTO entry (id) VALUES (" + mark + ")"
	reused        = sync.OnceValue(func() *sql.Stmt { return must(proxy.DB.Prepare(insert)) })
	client        = http.Client{Transport: must(atone.Transport(nil, "127.0.0.1"))}
	orm           *gorm.DB
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func open(port string) *atone.Client {
	driver, source := "mysql", "app:app-password@tcp(127.0.0.1:%s)/shop"
	if isPostgres {
		driver, source = "pgx", "postgres://app:app-password@127.0.0.1:%s/shop?sslmode=disable"
	}
	opened := must(atone.Open(driver, fmt.Sprintf(source, os.Getenv(port))))
	opened.DB.SetMaxOpenConns(number("POOL_SIZE"))
	opened.DB.SetMaxIdleConns(number("POOL_SIZE"))
	opened.SetMaxConcurrency(number("MAX_CONCURRENCY"))
	if os.Getenv("OWNERSHIP") == "0" {
		opened.SetOwnership(false)
	}
	if os.Getenv("DECISION_PORT") != os.Getenv(port) {
		must(0, opened.DecideWith(must(sql.Open(driver, fmt.Sprintf(source, os.Getenv("DECISION_PORT"))))))
	}
	return opened
}

func number(variable string) int { return must(strconv.Atoi(os.Getenv(variable))) }

// aroundBlocks keeps one local transaction open around blocks, as the steps reuse and unfinished describe.
func aroundBlocks(ctx context.Context, one step) error {
	tx, err := proxy.DB.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	defer tx.Rollback()
	block := func(work func(context.Context) error) error {
		return proxy.Transaction(ctx, atone.Options{Name: "it's conformance"}, work)
	}
	send := func(text string, args ...any) func(context.Context) error {
		return func(ctx context.Context) error {
			_, err := tx.ExecContext(ctx, text, args...)
			return err
		}
	}
	if one.Op == "unfinished" {
		return block(send(insert, one.Number))
	}
	if err := block(send("SELECT id FROM entry")); err != nil {
		return err
	}
	finish := func(ctx context.Context) error { return errors.Join(send(insert, one.Number)(ctx), tx.Commit()) }
	if one.Text == "block" {
		return block(finish)
	}
	return finish(ctx)
}

// local runs a statement in a local transaction. Only its BEGIN has the context.
func local(ctx context.Context, db *sql.DB, text string, id int, end func(*sql.Tx) error) error {
	tx, err := db.BeginTx(ctx, nil)
	if err != nil {
		return err
	}
	if _, err := tx.Exec(text, id); err != nil {
		return errors.Join(err, tx.Rollback())
	}
	return end(tx)
}

func write(ctx context.Context, db *sql.DB, way string, id int) (err error) {
	switch way {
	case "orm":
		err = orm.WithContext(ctx).Create(&entry{id}).Error
	case "local":
		err = local(ctx, db, insert, id, (*sql.Tx).Commit)
	case "reused":
		_, err = reused().ExecContext(ctx, id)
	default:
		_, err = db.ExecContext(ctx, insert, id)
	}
	return err
}

func call(ctx context.Context, url string, key int, steps []step) error {
	request := must(http.NewRequestWithContext(ctx, "POST", url, bytes.NewReader(must(json.Marshal(steps)))))
	request.Header.Set("Content-Type", "application/json")
	if key != 0 {
		request.Header.Set(atone.IdempotencyHeader, strconv.Itoa(key))
	}
	response, err := client.Do(request)
	if err != nil {
		return err
	}
	defer response.Body.Close()
	if body, err := io.ReadAll(response.Body); err != nil || response.StatusCode >= 400 {
		return fmt.Errorf("%s %v", body, err)
	}
	return nil
}

func run(ctx context.Context, steps []step, status *int) (err error) {
	for _, one := range steps {
		rest := func(ctx context.Context) error { return run(ctx, one.Steps, status) }
		switch one.Op {
		case "write":
			err = write(ctx, proxy.DB, one.Text, one.Number)
		case "bypass":
			err = write(ctx, direct.DB, one.Text, one.Number)
		case "uncovered":
			err = withoutContext(ctx, one.Text, one.Number)
		case "load":
			err = orm.WithContext(ctx).Take(ctx.Value(loadedKey{}), one.Number).Error
		case "pay":
			err = pay(ctx, one.Number)
		case "abort":
			err = local(ctx, proxy.DB, insert, one.Number, (*sql.Tx).Rollback)
		case "add":
			err = local(ctx, proxy.DB, "UPDATE account SET n = n + 1 WHERE id = "+mark, one.Number, (*sql.Tx).Commit)
		case "transaction":
			options := atone.Options{Name: "it's conformance", Retries: one.Number}
			if one.Text == "long" {
				options.Timeout = 600 * time.Second
			}
			err = proxy.Transaction(ctx, options, rest)
		case "reuse", "unfinished":
			err = aroundBlocks(ctx, one)
		case "rejoin":
			xid, _ := atone.Current(ctx)
			err = proxy.Join(atone.Detached(ctx), xid, rest)
		case "detached":
			err = rest(atone.Detached(ctx))
		case "on_commit":
			err = atone.OnCommit(ctx, func() { _ = rest(ctx) })
		case "carried", "submitted":
			done := make(chan error)
			go func() { done <- rest(ctx) }()
			err = <-done
		case "later":
			time.AfterFunc(300*time.Millisecond, func() { _ = rest(context.WithoutCancel(ctx)) })
		case "try":
			_ = rest(ctx)
		case "call":
			err = call(ctx, strings.Fields(one.Text)[1], one.Number, one.Steps)
		case "sleep":
			log.Printf("sleeping for %d ms", one.Number)
			time.Sleep(time.Duration(one.Number) * time.Millisecond)
		case "status":
			*status = one.Number
		case "read":
			_, err = proxy.DB.ExecContext(ctx, one.Text)
		case "after_response":
			*ctx.Value(logKey{}).(*[]step) = one.Steps
		default:
			if one.Text == "handled" {
				panic("planned")
			}
			err = errors.New("planned")
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func kindOf(err error) string {
	var unknown *atone.OutcomeUnknownError
	switch {
	case errors.Is(err, atone.ErrRolledBack):
		return "rolled_back"
	case errors.As(err, &unknown):
		return "unknown"
	case errors.Is(err, atone.ErrNotAtone):
		return "not_atone"
	}
	return "other"
}

type logKey struct{}

func withAccessLog(next http.Handler) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		var steps []step
		next.ServeHTTP(w, r.WithContext(context.WithValue(r.Context(), logKey{}, &steps)))
		must(0, run(r.Context(), steps, nil))
	}
}

func main() {
	if os.Getenv("ATONE_STRICT") == "0" {
		atone.SetStrict(false)
	}
	dialect := mysql.New(mysql.Config{Conn: proxy.DB})
	if isPostgres {
		dialect = postgres.New(postgres.Config{Conn: proxy.DB})
	}
	orm = must(gorm.Open(dialect, &gorm.Config{Logger: logger.Discard}))
	http.HandleFunc("POST /run", func(w http.ResponseWriter, r *http.Request) {
		defer func() {
			if recover() != nil {
				w.WriteHeader(http.StatusOK)
			}
		}()
		var steps []step
		status := http.StatusOK
		err := json.NewDecoder(r.Body).Decode(&steps)
		ctx := context.WithValue(r.Context(), loadedKey{}, &account{})
		if err = errors.Join(err, run(ctx, steps, &status)); err != nil {
			http.Error(w, kindOf(err)+" "+err.Error(), http.StatusInternalServerError)
			return
		}
		w.WriteHeader(status)
	})
	log.Fatal(http.ListenAndServe("127.0.0.1:"+os.Getenv("PORT"), withAccessLog(proxy.Participant(http.DefaultServeMux))))
}
