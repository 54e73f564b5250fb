package example;

import jakarta.persistence.EntityManager;
import jakarta.persistence.LockModeType;
import org.springframework.beans.factory.annotation.Value;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.http.HttpStatus;
import org.springframework.transaction.support.TransactionTemplate;
import org.springframework.web.bind.annotation.PostMapping;
import org.springframework.web.bind.annotation.RequestParam;
import org.springframework.web.bind.annotation.ResponseStatus;
import org.springframework.web.bind.annotation.RestController;
import org.springframework.web.client.RestClient;
import org.springframework.web.server.ResponseStatusException;

/** Reserves seats in MySQL, and calls the ticket service. */
@SpringBootApplication
@RestController
public class Seats {
  private final EntityManager entities;
  private final TransactionTemplate local;
  private final RestClient tickets;

  Seats(EntityManager entities, TransactionTemplate local, @Value("${tickets.url}") String url) {
    this.entities = entities;
    this.local = local;
    this.tickets = RestClient.create(url);
  }

  @PostMapping("/bookings")
  @ResponseStatus(HttpStatus.CREATED)
  void book(@RequestParam int seat, @RequestParam(defaultValue = "") String card) {
    local.executeWithoutResult(status -> take(seat));
    tickets.post().uri("/tickets?seat={seat}", seat).retrieve().toBodilessEntity();
    if (card.equals("declined")) {
      throw new ResponseStatusException(HttpStatus.PAYMENT_REQUIRED, "the card was declined");
    }
  }

  @PostMapping("/visits")
  @ResponseStatus(HttpStatus.CREATED)
  void visit(@RequestParam int seat) {
    local.executeWithoutResult(status -> entities.persist(new Visit(seat)));
    tickets.post().uri("/visits?seat={seat}", seat).retrieve().toBodilessEntity();
  }

  private void take(int number) {
    Seat seat = entities.find(Seat.class, number, LockModeType.PESSIMISTIC_WRITE);
    if (seat == null || seat.taken) {
      throw new ResponseStatusException(HttpStatus.CONFLICT, "the seat is taken");
    }
    seat.taken = true;
  }

  public static void main(String[] args) {
    SpringApplication.run(Seats.class, args);
  }
}
