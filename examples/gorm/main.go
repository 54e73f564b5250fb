// A ticket shop in GORM, on MySQL.
package main

import (
	"cmp"
	"errors"
	"log"
	"net/http"
	"os"
	"strconv"

	"atone.example/atone"
	"gorm.io/driver/mysql"
	"gorm.io/gorm"
	"gorm.io/gorm/clause"
	"gorm.io/gorm/schema"
)

type Seat struct {
	ID    int
	Taken bool
}

type Ticket struct{ ID, Seat int }

type Visit struct{ ID, Seat int }

var (
	errTaken    = errors.New("the seat is taken")
	errDeclined = errors.New("the card was declined")
)

func book(db *gorm.DB, number int, card string) error {
	err := db.Transaction(func(tx *gorm.DB) error {
		var seat Seat
		if err := tx.Clauses(clause.Locking{Strength: "UPDATE"}).First(&seat, number).Error; err != nil {
			return err
		}
		if seat.Taken {
			return errTaken
		}
		return tx.Exec("UPDATE seat SET taken = TRUE WHERE id = ?", number).Error
	})
	if err != nil {
		return err
	}
	if err := db.Create(&Ticket{Seat: number}).Error; err != nil {
		return err
	}
	if card == "declined" {
		return errDeclined
	}
	return nil
}

func visit(db *gorm.DB, number int, _ string) error {
	return db.Create(&Visit{Seat: number}).Error
}

func handler(db *gorm.DB, act func(*gorm.DB, int, string) error) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		number, err := strconv.Atoi(r.FormValue("seat"))
		if err != nil {
			http.Error(w, "seat must be a number", http.StatusBadRequest)
			return
		}
		switch err := act(db.WithContext(r.Context()), number, r.FormValue("card")); {
		case err == nil:
			w.WriteHeader(http.StatusCreated)
		case errors.Is(err, errTaken):
			http.Error(w, err.Error(), http.StatusConflict)
		case errors.Is(err, errDeclined):
			http.Error(w, err.Error(), http.StatusPaymentRequired)
		default:
			http.Error(w, err.Error(), http.StatusInternalServerError)
		}
	}
}

func main() {
	dsn := "app:app-password@tcp(127.0.0.1:" + cmp.Or(os.Getenv("MYSQL_PORT"), "13306") + ")/shop"
	client, err := atone.Open("mysql", dsn)
	if err != nil {
		log.Fatal(err)
	}
	client.DB.SetMaxOpenConns(4)
	client.DB.SetMaxIdleConns(4)
	config := &gorm.Config{NamingStrategy: schema.NamingStrategy{SingularTable: true}}
	db, err := gorm.Open(mysql.New(mysql.Config{Conn: client.DB}), config)
	if err != nil {
		log.Fatal(err)
	}
	http.Handle("POST /bookings", handler(db, book))
	http.Handle("POST /visits", handler(db, visit))
	log.Fatal(http.ListenAndServe("127.0.0.1:"+cmp.Or(os.Getenv("PORT"), "3000"), client.Participant(http.DefaultServeMux)))
}
