package example;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;

@Entity
class Seat {
  @Id int id;
  boolean taken;
}
