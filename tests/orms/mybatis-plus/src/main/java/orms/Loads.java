package orms;

import com.baomidou.mybatisplus.core.MybatisConfiguration;
import com.baomidou.mybatisplus.core.MybatisSqlSessionFactoryBuilder;
import com.baomidou.mybatisplus.core.conditions.query.QueryWrapper;
import com.baomidou.mybatisplus.core.toolkit.GlobalConfigUtils;
import com.baomidou.mybatisplus.extension.plugins.MybatisPlusInterceptor;
import com.baomidou.mybatisplus.extension.plugins.inner.PaginationInnerInterceptor;
import com.baomidou.mybatisplus.extension.plugins.pagination.Page;
import java.sql.SQLException;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.Scanner;
import java.util.function.Supplier;
import java.util.stream.Collectors;
import java.util.stream.Stream;
import org.apache.ibatis.datasource.unpooled.UnpooledDataSource;
import org.apache.ibatis.mapping.Environment;
import org.apache.ibatis.session.SqlSession;
import org.apache.ibatis.transaction.jdbc.JdbcTransactionFactory;
import orms.Library.Book;
import orms.Library.Books;
import orms.Library.Noted;
import orms.Library.Receipt;
import orms.Library.Receipts;
import orms.Library.Relations;

/** The ways in which MyBatis-Plus loads and saves objects. See ../README.md for the steps. */
public final class Loads {
  private final SqlSession session;
  private final Map<String, Supplier<List<? extends Noted>>> loads = new LinkedHashMap<>();
  private final Map<String, Runnable> writes = new LinkedHashMap<>();
  private List<? extends Noted> loaded = List.of();

  private Loads(SqlSession session, String family) {
    this.session = session;
    defineLoads(family);
    defineWrites(family);
  }

  private void defineLoads(String family) {
    Books books = session.getMapper(Books.class);
    Relations relations = session.getMapper(Relations.class);
    // MariaDB cannot name the tables to lock.
    String lock = family.equals("mariadb") ? "FOR UPDATE" : "FOR UPDATE OF j";
    String nextJob = "j.state = 'open' ORDER BY j.id LIMIT 1";
    String ann = "SELECT id FROM author WHERE name = 'ann'";

    loads.put("load by key", () -> List.of(books.selectById(201)));
    loads.put("load by keys", () -> books.selectByIds(List.of(201, 202)));
    loads.put("load by condition", () -> books.selectList(inOrder().eq("genre", "novel")));
    loads.put("load by subquery", () -> books.selectList(inOrder().inSql("author_id", ann)));
    loads.put("load by nested select", () -> relations.authorThenBooks("ann"));
    loads.put("load by join and key", () -> relations.authorWithBooks(101));
    loads.put("load many-to-many by joins", () -> relations.booksWithLabels("novel"));
    loads.put("load a page", () -> books.selectPage(new Page<>(2, 1), inOrder()).getRecords());
    loads.put("load a page with a collection", () -> relations.pageOfAuthorsWithBooks(1));
    loads.put("load beside a lock", () -> relations.jobWithBook("j.id = 501", lock));
    loads.put(
        "load beside SKIP LOCKED", () -> relations.jobWithBook(nextJob, lock + " SKIP LOCKED"));
  }

  private void defineWrites(String family) {
    Books books = session.getMapper(Books.class);
    String onConflict =
        family.equals("postgres")
            ? "ON CONFLICT (id) DO UPDATE SET note = excluded.note"
            : "ON DUPLICATE KEY UPDATE note = VALUES(note)";

    writes.put("copy", this::copy);
    writes.put("save by updateById", () -> editedBooks().forEach(books::updateById));
    writes.put("save by CASE", () -> books.updateNotes(editedBooks()));
    writes.put("save by upsert", () -> books.upsert(editedBooks(), onConflict));
    writes.put("merge by insertOrUpdate", () -> editedBooks().forEach(books::insertOrUpdate));
  }

  private static QueryWrapper<Book> inOrder() {
    return new QueryWrapper<Book>().orderByAsc("id");
  }

  private void copy() {
    var receipt = new Receipt();
    receipt.id = 901;
    receipt.note = loadedNotes() + "!";
    session.getMapper(Receipts.class).insert(receipt);
  }

  private List<Book> editedBooks() {
    List<Book> books = loaded.stream().map(Book.class::cast).toList();
    books.forEach(book -> book.note += "!");
    return books;
  }

  private String loadedNotes() {
    return loaded.stream()
        .flatMap(object -> Stream.concat(Stream.of(object), object.related.stream()))
        .map(object -> object.note)
        .distinct()
        .sorted()
        .collect(Collectors.joining(" "));
  }

  public static void main(String[] args) {
    String family = args[1];
    var configuration = new MybatisConfiguration();
    var source = dataSource(family, args[2], args[3], args[4], args[5]);
    configuration.setEnvironment(new Environment("loads", new JdbcTransactionFactory(), source));
    GlobalConfigUtils.getGlobalConfig(configuration).setBanner(false);
    var plugins = new MybatisPlusInterceptor();
    plugins.addInnerInterceptor(new PaginationInnerInterceptor());
    configuration.addInterceptor(plugins);
    configuration.addMapper(Books.class);
    configuration.addMapper(Receipts.class);
    configuration.addMapper(Relations.class);
    try (var session = new MybatisSqlSessionFactoryBuilder().build(configuration).openSession()) {
      // A session connects at its first use.
      session.getConnection();
      new Loads(session, family).runSteps();
    }
  }

  private static UnpooledDataSource dataSource(
      String family, String port, String user, String password, String schema) {
    String url =
        switch (family) {
          case "postgres" -> "jdbc:postgresql://127.0.0.1:%s/shop?currentSchema=%s&sslmode=disable";
          case "mysql" ->
              "jdbc:mysql://127.0.0.1:%s/%s?sslMode=DISABLED&allowPublicKeyRetrieval=true";
          default -> "jdbc:mariadb://127.0.0.1:%s/%s";
        };
    String driver =
        switch (family) {
          case "postgres" -> "org.postgresql.Driver";
          case "mysql" -> "com.mysql.cj.jdbc.Driver";
          default -> "org.mariadb.jdbc.Driver";
        };
    return new UnpooledDataSource(driver, url.formatted(port, schema), user, password);
  }

  private void runSteps() {
    loads.keySet().forEach(System.out::println);
    writes.keySet().forEach(System.out::println);
    System.out.println("ready");
    var steps = new Scanner(System.in);
    while (steps.hasNextLine()) {
      try {
        run(steps.nextLine());
        System.out.println("ok " + loadedNotes());
      } catch (RuntimeException error) {
        session.rollback(true);
        System.out.println("failed " + codeOf(error) + " " + error.toString().replace('\n', ' '));
      }
    }
  }

  private void run(String step) {
    if (step.equals("commit")) {
      session.commit(true);
    } else if (loads.containsKey(step)) {
      loaded = loads.get(step).get();
    } else {
      writes.get(step).run();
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
