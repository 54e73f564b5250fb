package example;

import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.GenerationType;
import jakarta.persistence.Id;

@Entity
class Visit {
  @Id
  @GeneratedValue(strategy = GenerationType.IDENTITY)
  Integer id;

  int seat;

  Visit() {}

  Visit(int seat) {
    this.seat = seat;
  }
}
