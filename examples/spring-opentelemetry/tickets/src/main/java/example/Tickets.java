package example;

import jakarta.persistence.EntityManager;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.transaction.annotation.Transactional;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.RestController;

/** Issues tickets in PostgreSQL. */
@SpringBootApplication
@RestController
public class Tickets {
  private final EntityManager entities;

  Tickets(EntityManager entities) {
    this.entities = entities;
  }

  @PostMapping("/tickets")
  @Transactional
  public void issue(@RequestParam int seat) {
    entities.persist(new Ticket(seat));
  }

  @PostMapping("/visits")
  @Transactional
  public void visit(@RequestParam int seat) {
    entities.persist(new Visit(seat));
  }

  public static void main(String[] args) {
    SpringApplication.run(Tickets.class, args);
  }
}
