package orms;

import static orms.Model.author;
import static orms.Model.post;
import static orms.Model.tag;

import com.zaxxer.hikari.HikariDataSource;
import jakarta.persistence.LockModeType;
import java.math.BigDecimal;
import java.util.List;
import java.util.function.Consumer;
import java.util.function.Function;
import org.hibernate.Session;
import org.hibernate.SessionFactory;
import org.hibernate.cfg.Configuration;
import orms.Model.Author;
import orms.Model.Note;
import orms.Model.Post;
import orms.Model.Tag;

/** Ordinary operations of Hibernate. See ../README.md for the arguments. */
public final class App {
  private static SessionFactory factory;

  private App() {}

  public static void main(String[] args) {
    if (args[0].equals("loads")) {
      Loads.serve(args[1], args[2], args[3], args[4], args[5]);
      return;
    }
    boolean setup = args[0].equals("setup");
    try (var pool = new HikariDataSource()) {
      pool.setJdbcUrl(
          "jdbc:%s://127.0.0.1:%s/shop"
              .formatted(args[1].replace("postgres", "postgresql"), args[2]));
      pool.setUsername(args[3]);
      pool.setPassword(args[4]);
      pool.setMaximumPoolSize(2);
      if (args.length > 5) {
        pool.setConnectionInitSql("SELECT atone_join('%s')".formatted(args[5]));
      }
      var configuration =
          new Configuration().addAnnotatedClasses(Author.class, Tag.class, Post.class, Note.class);
      configuration.getProperties().put("hibernate.connection.datasource", pool);
      configuration.setProperty("hibernate.hbm2ddl.auto", setup ? "create-only" : "none");
      configuration.setProperty("hibernate.jdbc.batch_size", 20);
      factory = configuration.buildSessionFactory();
      if (setup) {
        factory.inTransaction(App::setup);
      } else {
        entities();
        queries();
      }
    }
  }

  private static void setup(Session session) {
    var tags = new Tag[] {tag(1, "a"), tag(2, "b")};
    List.of(tags[0], tags[1], tag(3, "c")).forEach(session::persist);
    long note = 0;
    for (String name : List.of("ann", "bob", "cy", "dee")) {
      Author author = author(name, name + "1", "same", "same");
      session.persist(author);
      session.persist(post(author, ++note, tags));
      session.persist(post(author, ++note, tags));
    }
  }

  private static void entities() {
    run("persist with an identity", s -> s.persist(author("eve", "e")));
    run("persist a graph", s -> s.persist(post(s.find(Author.class, 1), 20, s.find(Tag.class, 1))));
    run(
        "persist a batch",
        s -> List.of(tag(10, "x"), tag(11, "y"), tag(12, "z")).forEach(s::persist));
    run("change", s -> s.find(Author.class, 1).name = "änn");
    run(
        "change a batch",
        s ->
            s.createQuery("from Post order by id", Post.class)
                .list()
                .forEach(p -> p.price = new BigDecimal("2.50")));
    run("merge", s -> s.merge(tag(2, "B")));
    run("add to an element collection", s -> s.find(Author.class, 2).aliases.add("new"));
    run("remove from an element collection", s -> s.find(Author.class, 3).aliases.remove("same"));
    run("many-to-many add", s -> s.find(Post.class, 1).tags.add(s.find(Tag.class, 3)));
    run("many-to-many remove", s -> s.find(Post.class, 2).tags.remove(s.find(Tag.class, 1)));
    run("many-to-many clear", s -> s.find(Post.class, 3).tags.clear());
    run("orphan removal", s -> s.find(Post.class, 4).notes.clear());
    run("pessimistic lock", s -> s.find(Author.class, 2, LockModeType.PESSIMISTIC_WRITE).karma++);
    run(
        "forced increment",
        s -> s.lock(s.find(Post.class, 5), LockModeType.OPTIMISTIC_FORCE_INCREMENT));
    run(
        "upsert",
        s ->
            factory.inStatelessTransaction(
                t -> List.of(tag(3, "C"), tag(13, "w")).forEach(t::upsert)));
    run("remove", s -> s.remove(s.find(Post.class, 8)));
  }

  private static void queries() {
    report(
        "locking query",
        s ->
            s.createQuery("from Tag order by id", Tag.class)
                .setMaxResults(2)
                .setLockMode(LockModeType.PESSIMISTIC_WRITE)
                .list()
                .size());
    mutate("update versioned Post p set p.price = p.price * 2 where p.id > 2");
    mutate("update Post p set p.title = 'by bob' where p.author.name = 'bob'");
    mutate(
        "update Author a set a.karma = (select cast(count(*) as Integer) from Post p where p.author"
            + " = a)");
    mutate("insert into Tag (id, name) select a.id + 100, a.name from Author a");
    mutate(
        "insert into Tag (id, name) values (1, 'A'), (14, 'v') on conflict (id) do update set name"
            + " = excluded.name");
    mutate("delete from Note n where n.id = 1");
    mutate("delete from Note n where n.post.author.name = 'cy'");
    mutate("delete from Post p where p.id in (2, 7)");
  }

  private static void mutate(String query) {
    report(query, session -> session.createMutationQuery(query).executeUpdate());
  }

  private static void run(String name, Consumer<Session> operation) {
    report(
        name,
        session -> {
          operation.accept(session);
          return "";
        });
  }

  private static void report(String name, Function<Session, Object> operation) {
    try {
      System.out.println("ok " + name + ": " + factory.fromTransaction(operation));
    } catch (RuntimeException error) {
      System.out.println("FAILED " + name + ": " + error);
    }
  }
}
