// Package loads has the ways in which GORM loads and saves objects. See ../../README.md for the steps.
package loads

import (
	"bufio"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	mysqldriver "github.com/go-sql-driver/mysql"
	"github.com/jackc/pgx/v5/pgconn"
	"gorm.io/driver/mysql"
	"gorm.io/driver/postgres"
	"gorm.io/gorm"
	"gorm.io/gorm/logger"
	gormschema "gorm.io/gorm/schema"
)

// Serve runs the steps that arrive on the standard input.
func Serve(family, port, user, password, schema string) error {
	db, err := open(family, port, user, password, schema)
	if err != nil {
		return err
	}
	loads := loadsOn(family)
	fmt.Println(strings.Join(slices.Sorted(maps.Keys(loads)), "\n"))
	fmt.Println(strings.Join(slices.Sorted(maps.Keys(writes)), "\n"))
	fmt.Println("ready")

	var loaded any
	steps := bufio.NewScanner(os.Stdin)
	for steps.Scan() {
		err := db.Transaction(func(tx *gorm.DB) error {
			for steps.Text() != "commit" {
				var err error
				if load, isLoad := loads[steps.Text()]; isLoad {
					loaded, err = load(tx)
				} else {
					err = writes[steps.Text()](tx, loaded)
				}
				if err != nil {
					return err
				}
				fmt.Println("ok", notesOf(loaded))
				if !steps.Scan() {
					return errors.New("the input has ended in a transaction")
				}
			}
			return nil
		})
		if err != nil {
			fmt.Printf("failed %s %q\n", codeOf(err), err)
		} else {
			fmt.Println("ok")
		}
	}
	return steps.Err()
}

func open(family, port, user, password, schema string) (*gorm.DB, error) {
	dialect := mysql.Open(fmt.Sprintf("%s:%s@tcp(127.0.0.1:%s)/%s", user, password, port, schema))
	if family == "postgres" {
		url := "postgres://%s:%s@127.0.0.1:%s/shop?sslmode=disable&search_path=%s"
		dialect = postgres.Open(fmt.Sprintf(url, user, password, port, schema))
	}
	naming := gormschema.NamingStrategy{SingularTable: true}
	return gorm.Open(dialect, &gorm.Config{NamingStrategy: naming, Logger: logger.Discard})
}

var notePattern = regexp.MustCompile(`[\w-]*note-[\w-]+`)

// notesOf lists the notes of the objects, and of those that were loaded with them.
func notesOf(loaded any) string {
	text, err := json.Marshal(loaded)
	if err != nil {
		panic(err)
	}
	notes := notePattern.FindAllString(string(text), -1)
	slices.Sort(notes)
	return strings.Join(slices.Compact(notes), " ")
}

func codeOf(err error) string {
	var mysqlError *mysqldriver.MySQLError
	if errors.As(err, &mysqlError) {
		return strconv.Itoa(int(mysqlError.Number))
	}
	var postgresError *pgconn.PgError
	if errors.As(err, &postgresError) {
		return postgresError.Code
	}
	return "none"
}
