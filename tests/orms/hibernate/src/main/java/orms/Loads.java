package orms;

import com.zaxxer.hikari.HikariDataSource;
import jakarta.persistence.LockModeType;
import java.sql.SQLException;
import java.util.Collection;
import java.util.Collections;
import java.util.IdentityHashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.Set;
import java.util.TreeSet;
import java.util.function.BiConsumer;
import java.util.function.Function;
import org.hibernate.Hibernate;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.StatelessSession;
import org.hibernate.Timeouts;
import org.hibernate.cfg.Configuration;
import org.hibernate.query.SelectionQuery;
import orms.Library.Author;
import orms.Library.Book;
import orms.Library.CardPayment;
import orms.Library.Job;
import orms.Library.Noted;
import orms.Library.Payment;
import orms.Library.Receipt;
import orms.Library.Review;
import orms.Library.Vehicle;

/** The ways in which Hibernate loads and saves objects. See ../README.md for the steps. */
final class Loads {
  private static final String NOVELS = "from book where genre = 'novel' order by id";

  private final Map<String, Function<Session, Object>> loads = new LinkedHashMap<>();
  private final Map<String, BiConsumer<Session, Object>> writes = new LinkedHashMap<>();
  private final Scanner steps = new Scanner(System.in);
  private Object loaded;

  private Loads() {
    defineLoads();
    defineWrites();
  }

  private void defineLoads() {
    loads.put("load by key", s -> s.find(Book.class, 201));
    loads.put("load by keys", s -> s.findMultiple(Book.class, List.of(201, 202)));
    loads.put("load by natural id", s -> s.bySimpleNaturalId(Author.class).load("ann"));
    loads.put("load by condition", s -> query(s, NOVELS).list());
    loads.put(
        "load by condition on a relation",
        s -> query(s, "from book where author.name = 'ann'").list());
    loads.put("load an eager parent by key", s -> s.find(Review.class, 301));
    loads.put("load by entity graph", Loads::byEntityGraph);
    loads.put(
        "load by nested join fetch",
        s ->
            query(
                    s,
                    "from author a join fetch a.books b left join fetch b.reviews where a.name ="
                        + " 'ann'")
                .list());
    loads.put(
        "load many-to-many by join fetch",
        s -> query(s, "from book b left join fetch b.labels where b.genre = 'novel'").list());
    loads.put("load many-to-many lazily", s -> List.copyOf(s.find(Book.class, 201).labels));
    loads.put("load collections in a batch", Loads::collectionsInBatch);
    loads.put("load collections by subselect", Loads::collectionsBySubselect);
    loads.put("load a joined subclass by key", s -> s.find(CardPayment.class, 601));
    loads.put("load a joined superclass by key", s -> s.find(Payment.class, 601));
    loads.put(
        "load joined classes by condition",
        s -> query(s, "from payment where state = 'open'").list());
    loads.put("load a table per class by key", s -> s.find(Vehicle.class, 701));
    loads.put(
        "load tables per class by condition",
        s -> query(s, "from vehicle where state = 'free'").list());
    loads.put(
        "load a page",
        s ->
            query(s, "from book b join fetch b.author order by b.id")
                .setFirstResult(1)
                .setMaxResults(2)
                .list());
    loads.put(
        "load a page with a collection",
        s ->
            query(s, "from author a left join fetch a.books order by a.id")
                .setMaxResults(1)
                .list());
    loads.put("load beside a lock", s -> s.find(Job.class, 501, LockModeType.PESSIMISTIC_WRITE));
    loads.put("load beside SKIP LOCKED", Loads::claim);
  }

  private void defineWrites() {
    writes.put("copy", Loads::copy);
    writes.put("save by stateless update", statelessly(StatelessSession::updateMultiple));
    writes.put("save by stateless upsert", statelessly(StatelessSession::upsertMultiple));
    writes.put("merge each", (s, books) -> edited(books).forEach(s::merge));
  }

  private static SelectionQuery<Object> query(Session session, String hql) {
    return session.createSelectionQuery(hql, Object.class);
  }

  private static Object byEntityGraph(Session session) {
    var graph = session.createEntityGraph(Book.class);
    graph.addAttributeNodes("author", "labels");
    return session.find(graph, 201);
  }

  private static Object collectionsInBatch(Session session) {
    var authors =
        session
            .createSelectionQuery("from author where name < 'c' order by id", Author.class)
            .list();
    Hibernate.initialize(authors.get(0).books);
    return authors;
  }

  private static Object collectionsBySubselect(Session session) {
    var books = session.createSelectionQuery(NOVELS, Book.class).list();
    Hibernate.initialize(books.get(0).reviews);
    return books;
  }

  private static Object claim(Session session) {
    return query(session, "from job j join fetch j.book where j.state = 'open' order by j.id")
        .setMaxResults(1)
        .setLockMode(LockModeType.PESSIMISTIC_WRITE)
        .setHint("jakarta.persistence.lock.timeout", Timeouts.SKIP_LOCKED_MILLI)
        .list();
  }

  private static void copy(Session session, Object loaded) {
    var receipt = new Receipt();
    receipt.id = 901;
    receipt.note = notesOf(loaded) + "!";
    session.persist(receipt);
  }

  private static List<Book> edited(Object loaded) {
    List<Book> books = ((List<?>) loaded).stream().map(Book.class::cast).toList();
    books.forEach(book -> book.note += "!");
    return books;
  }

  /** A save by a stateless session, in the transaction of the ordinary one. */
  private static BiConsumer<Session, Object> statelessly(
      BiConsumer<StatelessSession, List<Book>> save) {
    return (session, loaded) -> {
      session.clear();
      session.doWork(
          connection -> {
            try (var stateless = session.getFactory().openStatelessSession(connection)) {
              save.accept(stateless, edited(loaded));
            }
          });
    };
  }

  /** The notes of the objects, and of those that were loaded with them. It sends no query. */
  private static String notesOf(Object loaded) {
    var notes = new TreeSet<String>();
    collectNotes(loaded, Collections.newSetFromMap(new IdentityHashMap<>()), notes);
    return String.join(" ", notes);
  }

  private static void collectNotes(Object value, Set<Object> visited, Set<String> notes) {
    if (!Hibernate.isInitialized(value) || !visited.add(value)) {
      return;
    }
    if (value instanceof String note) {
      notes.add(note);
    } else if (value instanceof Collection<?> items) {
      items.forEach(item -> collectNotes(item, visited, notes));
    } else if (Hibernate.unproxy(value) instanceof Noted entity) {
      collectNotes(entity.parts(), visited, notes);
    }
  }

  static void serve(String family, String port, String user, String password, String schema) {
    String url =
        switch (family) {
          case "postgres" -> "jdbc:postgresql://127.0.0.1:%s/shop?currentSchema=%s&sslmode=disable";
          case "mysql" ->
              "jdbc:mysql://127.0.0.1:%s/%s?sslMode=DISABLED&allowPublicKeyRetrieval=true";
          default -> "jdbc:mariadb://127.0.0.1:%s/%s";
        };
    try (var pool = new HikariDataSource()) {
      pool.setJdbcUrl(url.formatted(port, schema));
      pool.setUsername(user);
      pool.setPassword(password);
      pool.setMaximumPoolSize(1);
      var configuration = new Configuration().addAnnotatedClasses(Library.ENTITIES);
      configuration.getProperties().put("hibernate.connection.datasource", pool);
      new Loads().runSteps(configuration.buildSessionFactory());
    }
  }

  private void runSteps(SessionFactory factory) {
    loads.keySet().forEach(System.out::println);
    writes.keySet().forEach(System.out::println);
    System.out.println("ready");
    while (steps.hasNextLine()) {
      try {
        factory.inTransaction(this::runUntilCommit);
        System.out.println("ok");
      } catch (RuntimeException error) {
        System.out.println("failed " + codeOf(error) + " " + error.toString().replace('\n', ' '));
      }
    }
  }

  private void runUntilCommit(Session session) {
    for (String step = steps.nextLine(); !step.equals("commit"); step = steps.nextLine()) {
      if (loads.containsKey(step)) {
        loaded = loads.get(step).apply(session);
      } else {
        writes.get(step).accept(session, loaded);
        session.flush();
      }
      System.out.println("ok " + notesOf(loaded));
    }
  }

  /** MySQL's error number, or PostgreSQL's SQLSTATE. */
  private static String codeOf(Throwable error) {
    if (error instanceof SQLException sql) {
      return sql.getErrorCode() == 0 ? sql.getSQLState() : String.valueOf(sql.getErrorCode());
    }
    return error.getCause() == null ? "none" : codeOf(error.getCause());
  }
}
