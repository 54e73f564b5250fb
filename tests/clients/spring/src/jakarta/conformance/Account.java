package conformance;

import jakarta.persistence.Entity;
import jakarta.persistence.Id;

/** A row, for JPA. */
@Entity
public class Account {
  @Id int id;
  int n;

  public void pay() {
    n = 1;
  }
}
