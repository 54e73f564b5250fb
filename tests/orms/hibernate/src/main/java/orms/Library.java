package orms;

import jakarta.persistence.Column;
import jakarta.persistence.Entity;
import jakarta.persistence.FetchType;
import jakarta.persistence.Id;
import jakarta.persistence.Inheritance;
import jakarta.persistence.InheritanceType;
import jakarta.persistence.JoinColumn;
import jakarta.persistence.JoinTable;
import jakarta.persistence.ManyToMany;
import jakarta.persistence.ManyToOne;
import jakarta.persistence.MappedSuperclass;
import jakarta.persistence.OneToMany;
import java.util.List;
import java.util.Set;
import org.hibernate.annotations.BatchSize;
import org.hibernate.annotations.Fetch;
import org.hibernate.annotations.FetchMode;
import org.hibernate.annotations.NaturalId;

/** The tables of loads.sql. Each entity has the name of its table. */
final class Library {
  static final Class<?>[] ENTITIES = {
    Author.class,
    Book.class,
    Review.class,
    Label.class,
    Job.class,
    Payment.class,
    CardPayment.class,
    BankPayment.class,
    Vehicle.class,
    Car.class,
    Bike.class,
    Receipt.class
  };

  private Library() {}

  @MappedSuperclass
  abstract static class Noted {
    @Id int id;
    String note;

    /** Its notes, and the objects and collections that it refers to. */
    List<Object> parts() {
      return List.of(note);
    }
  }

  @Entity(name = "author")
  static class Author extends Noted {
    @NaturalId String name;

    @OneToMany(mappedBy = "author")
    @BatchSize(size = 4)
    Set<Book> books;

    @Override
    List<Object> parts() {
      return List.of(note, books);
    }
  }

  @Entity(name = "book")
  static class Book extends Noted {
    String genre;

    @ManyToOne(fetch = FetchType.LAZY)
    @JoinColumn(name = "author_id")
    Author author;

    @OneToMany(mappedBy = "book")
    @Fetch(FetchMode.SUBSELECT)
    Set<Review> reviews;

    @ManyToMany
    @JoinTable(
        name = "book_label",
        joinColumns = @JoinColumn(name = "book_id"),
        inverseJoinColumns = @JoinColumn(name = "label_id"))
    Set<Label> labels;

    @Override
    List<Object> parts() {
      return List.of(note, author, reviews, labels);
    }
  }

  @Entity(name = "review")
  static class Review extends Noted {
    @ManyToOne
    @JoinColumn(name = "book_id")
    Book book;

    @Override
    List<Object> parts() {
      return List.of(note, book);
    }
  }

  @Entity(name = "label")
  static class Label extends Noted {}

  @Entity(name = "job")
  static class Job extends Noted {
    String state;

    @ManyToOne(optional = false)
    @JoinColumn(name = "book_id")
    Book book;

    @Override
    List<Object> parts() {
      return List.of(note, book);
    }
  }

  @Entity(name = "payment")
  @Inheritance(strategy = InheritanceType.JOINED)
  static class Payment extends Noted {
    String state;
  }

  @Entity(name = "card_payment")
  static class CardPayment extends Payment {
    @Column(name = "card_note")
    String cardNote;

    @Override
    List<Object> parts() {
      return List.of(note, cardNote);
    }
  }

  @Entity(name = "bank_payment")
  static class BankPayment extends Payment {
    @Column(name = "bank_note")
    String bankNote;

    @Override
    List<Object> parts() {
      return List.of(note, bankNote);
    }
  }

  @Entity(name = "vehicle")
  @Inheritance(strategy = InheritanceType.TABLE_PER_CLASS)
  abstract static class Vehicle extends Noted {
    String state;
  }

  @Entity(name = "car")
  static class Car extends Vehicle {}

  @Entity(name = "bike")
  static class Bike extends Vehicle {}

  @Entity(name = "receipt")
  static class Receipt extends Noted {}
}
