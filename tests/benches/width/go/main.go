// The wide bench's worker for database/sql. tests/src/bench/width/packages.rs describes its input and output.
package main

import (
	"bufio"
	"context"
	"database/sql"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"time"

	"atone.example/atone"
	_ "github.com/go-sql-driver/mysql"
	_ "github.com/jackc/pgx/v5/stdlib"
)

// errCancelled makes the package roll back.
var errCancelled = errors.New("cancelled")

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

// execute returns the rows that the statement has affected or read.
func execute(ctx context.Context, tx *sql.Tx, statement string, value int) int64 {
	if !strings.HasPrefix(statement, "SELECT") {
		return must(must(tx.ExecContext(ctx, statement, value)).RowsAffected())
	}
	result := must(tx.QueryContext(ctx, statement, value))
	var rows, n, id int64
	var name string
	for result.Next() {
		if err := result.Scan(&name, &n, &id); err != nil {
			log.Fatal(err)
		}
		rows++
	}
	return must(rows, result.Err())
}

func runLocally(ctx context.Context, db *sql.DB, statement string, count int) int64 {
	tx := must(db.BeginTx(ctx, nil))
	var rows int64
	for value := 1; value <= count; value++ {
		rows += execute(ctx, tx, statement, value)
	}
	return must(rows, tx.Commit())
}

func main() {
	mode, family, port := os.Args[1], os.Args[2], os.Args[3]
	driver := "mysql"
	source := "app:app-password@tcp(127.0.0.1:" + port + ")/shop"
	if family == "postgres" {
		driver = "pgx"
		source = "postgres://app:app-password@127.0.0.1:" + port + "/shop?search_path=shop&sslmode=disable"
	}
	var client *atone.Client
	var db *sql.DB
	if mode == "atone" {
		client = must(atone.Open(driver, source))
		db = client.DB
	} else {
		db = must(sql.Open(driver, source))
	}

	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		fields := strings.Split(lines.Text(), "\t")
		decision := fields[0]
		count := must(strconv.Atoi(fields[1]))
		statement := fields[2]
		if family == "postgres" {
			statement = strings.Replace(statement, "?", "$1", 1)
		}

		var rows int64
		work := func(ctx context.Context) error {
			rows = runLocally(ctx, db, statement, count)
			if decision == "rollback" {
				return errCancelled
			}
			return nil
		}
		begun := time.Now()
		var err error
		if client != nil {
			err = client.Transaction(context.Background(), atone.Options{Name: "bench"}, work)
		} else {
			err = work(context.Background())
		}
		if err != nil && !errors.Is(err, errCancelled) {
			log.Fatal(err)
		}
		fmt.Printf("%d\t%d\n", time.Since(begun).Microseconds(), rows)
	}
}
