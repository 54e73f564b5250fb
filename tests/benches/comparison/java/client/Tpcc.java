import java.math.BigDecimal;
import java.sql.SQLException;
import java.sql.Timestamp;
import java.util.ArrayList;
import java.util.Comparator;
import java.util.List;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.stream.Collectors;

/**
 * The five transactions of TPC-C (clauses 2.4 to 2.8), without think times. Items and stock are on
 * a second server. {@code tpcc.rs} has the tables, and the same sizes.
 */
final class Tpcc {
  static final int WAREHOUSES = 2, DISTRICTS = 10, CUSTOMERS = 100, ITEMS = 2000;
  static final int ORDERS = 0, STOCK = 1;

  /** The New-Orders that were committed since this was last reset. */
  static final AtomicLong NEW_ORDERS = new AtomicLong();

  private static final String[] SYLLABLES =
      "BAR OUGHT ABLE PRI PRES ESE ANTI CALLY ATION EING".split(" ");
  private static final String CUSTOMER = " WHERE c_w_id = ? AND c_d_id = ? AND c_id = ?";
  private static final String DISTRICT = " WHERE d_w_id = ? AND d_id = ?";
  private static final String ORDER = " WHERE o_w_id = ? AND o_d_id = ? AND o_id = ?";
  private static final String LINES = " WHERE ol_w_id = ? AND ol_d_id = ? AND ol_o_id = ?";

  private record Line(int item, int supplier, int quantity) {}

  private final Transaction t;
  private final int w = random(1, WAREHOUSES), d = random(1, DISTRICTS);

  private Tpcc(Transaction t) {
    this.t = t;
  }

  /** How a transaction is to end. */
  record Decision(boolean commits, boolean isNewOrder) {
    /** Counts the transaction, once it has ended in this way. */
    void count() {
      if (commits && isNewOrder) NEW_ORDERS.incrementAndGet();
    }
  }

  /** Runs one transaction of the standard mix, and ends it. */
  static void transact(Transaction t) throws Exception {
    Decision decision;
    try {
      decision = work(t);
    } catch (SQLException e) {
      t.end(false);
      throw e;
    }
    t.end(decision.commits());
    decision.count();
  }

  /** Runs the statements of one transaction. A tenth is to be rolled back after its work. */
  static Decision work(Transaction t) throws SQLException {
    Tpcc terminal = new Tpcc(t);
    int kind = random(1, 100);
    boolean commits = random(1, 10) > 1;
    if (kind <= 45) commits &= terminal.newOrder();
    else if (kind <= 88) terminal.payment();
    else if (kind <= 92) terminal.orderStatus();
    else if (kind <= 96) terminal.delivery();
    else terminal.stockLevel();
    return new Decision(commits, kind <= 45);
  }

  private static int random(int low, int high) {
    return ThreadLocalRandom.current().nextInt(low, high + 1);
  }

  /** NURand of clause 2.1.6. */
  private static int skewed(int a, int low, int high) {
    return ((random(0, a) | random(low, high)) + 123) % (high - low + 1) + low;
  }

  private static Timestamp now() {
    return new Timestamp(System.currentTimeMillis() / 1000 * 1000);
  }

  private int warehouse(int percentRemote) {
    return random(1, 100) <= percentRemote ? w % WAREHOUSES + 1 : w;
  }

  private static int customer(Transaction.Branch b, int w, int d) throws SQLException {
    if (random(1, 100) <= 40) return skewed(1023, 1, CUSTOMERS);
    int n = skewed(255, 0, CUSTOMERS / 3 - 1);
    String name = SYLLABLES[n / 100] + SYLLABLES[n / 10 % 10] + SYLLABLES[n % 10];
    List<Object[]> found =
        b.rows(
            "SELECT c_id FROM tpcc_customer WHERE c_w_id = ? AND c_d_id = ? AND c_last = ? ORDER BY"
                + " c_first",
            w,
            d,
            name);
    return (int) found.get((found.size() - 1) / 2)[0];
  }

  /** Returns false if an item does not exist. */
  private boolean newOrder() throws SQLException {
    int c = skewed(1023, 1, CUSTOMERS);
    List<Line> lines = new ArrayList<>();
    for (int n = random(5, 15); n > 0; n--)
      lines.add(new Line(skewed(8191, 1, ITEMS), warehouse(1), random(1, 10)));
    // As in the usual drivers, so that orders do not deadlock on stock.
    lines.sort(Comparator.comparingInt(Line::item).thenComparingInt(Line::supplier));
    if (random(1, 100) == 1) lines.set(lines.size() - 1, new Line(ITEMS + 1, w, 1));
    int allLocal = lines.stream().allMatch(line -> line.supplier == w) ? 1 : 0;
    try (Transaction.Branch b = t.branch(ORDERS, true)) {
      b.row(
          "SELECT c_discount, c_last, c_credit, w_tax FROM tpcc_customer, tpcc_warehouse"
              + CUSTOMER
              + " AND w_id = c_w_id",
          w,
          d,
          c);
      int o =
          (int)
              b.row(
                      "SELECT d_next_o_id, d_tax FROM tpcc_district" + DISTRICT + " FOR UPDATE",
                      w,
                      d)[0];
      b.write("UPDATE tpcc_district SET d_next_o_id = ?" + DISTRICT, o + 1, w, d);
      b.write(
          "INSERT INTO tpcc_order (o_w_id, o_d_id, o_id, o_c_id, o_entry_d, o_ol_cnt, o_all_local)"
              + " VALUES (?, ?, ?, ?, ?, ?, ?)",
          w,
          d,
          o,
          c,
          now(),
          lines.size(),
          allLocal);
      b.write("INSERT INTO tpcc_new_order (no_w_id, no_d_id, no_o_id) VALUES (?, ?, ?)", w, d, o);
      List<Object[]> priced = takeStock(lines);
      if (priced.size() < lines.size()) return false;
      for (int n = 0; n < lines.size(); n++) {
        Line line = lines.get(n);
        b.write(
            "INSERT INTO tpcc_order_line (ol_w_id, ol_d_id, ol_o_id, ol_number, ol_i_id,"
                + " ol_supply_w_id, ol_quantity, ol_amount, ol_dist_info) VALUES (?, ?, ?, ?, ?, ?,"
                + " ?, ?, ?)",
            w,
            d,
            o,
            n + 1,
            line.item,
            line.supplier,
            line.quantity,
            priced.get(n)[0],
            priced.get(n)[1]);
      }
      b.finish();
    }
    return true;
  }

  /**
   * The stock service. Returns the amount and district text of each line, up to an unknown item.
   */
  private List<Object[]> takeStock(List<Line> lines) throws SQLException {
    String where = " WHERE s_w_id = ? AND s_i_id = ?",
        column = (d < 10 ? "s_dist_0" : "s_dist_") + d;
    List<Object[]> priced = new ArrayList<>();
    try (Transaction.Branch b = t.branch(STOCK, true)) {
      for (Line line : lines) {
        List<Object[]> item =
            b.rows("SELECT i_price, i_name, i_data FROM tpcc_item WHERE i_id = ?", line.item);
        if (item.isEmpty()) return priced;
        Object[] stock =
            b.row(
                "SELECT s_quantity, s_data, " + column + " FROM tpcc_stock" + where + " FOR UPDATE",
                line.supplier,
                line.item);
        int left = (int) stock[0] - line.quantity;
        b.write(
            "UPDATE tpcc_stock SET s_quantity = ?, s_ytd = s_ytd + ?, s_order_cnt = s_order_cnt +"
                + " 1, s_remote_cnt = s_remote_cnt + ?"
                + where,
            left < 10 ? left + 91 : left,
            line.quantity,
            line.supplier == w ? 0 : 1,
            line.supplier,
            line.item);
        priced.add(
            new Object[] {
              ((BigDecimal) item.get(0)[0]).multiply(BigDecimal.valueOf(line.quantity)), stock[2]
            });
      }
      b.finish();
    }
    return priced;
  }

  private void payment() throws SQLException {
    BigDecimal amount = BigDecimal.valueOf(random(100, 500_000), 2);
    int cw = warehouse(15), cd = cw == w ? d : random(1, DISTRICTS);
    try (Transaction.Branch b = t.branch(ORDERS, true)) {
      b.write("UPDATE tpcc_warehouse SET w_ytd = w_ytd + ? WHERE w_id = ?", amount, w);
      Object warehouse =
          b.row(
                  "SELECT w_name, w_street_1, w_street_2, w_city, w_state, w_zip FROM"
                      + " tpcc_warehouse WHERE w_id = ?",
                  w)[0];
      b.write("UPDATE tpcc_district SET d_ytd = d_ytd + ?" + DISTRICT, amount, w, d);
      Object district =
          b.row(
                  "SELECT d_name, d_street_1, d_street_2, d_city, d_state, d_zip FROM tpcc_district"
                      + DISTRICT,
                  w,
                  d)[0];
      int c = customer(b, cw, cd);
      Object[] row =
          b.row(
              "SELECT c_balance, c_credit, c_first, c_middle, c_last, c_phone, c_since,"
                  + " c_credit_lim, c_discount FROM tpcc_customer"
                  + CUSTOMER
                  + " FOR UPDATE",
              cw,
              cd,
              c);
      BigDecimal balance = ((BigDecimal) row[0]).subtract(amount);
      String update =
          "UPDATE tpcc_customer SET c_balance = ?, c_ytd_payment = c_ytd_payment + ?, c_payment_cnt"
              + " = c_payment_cnt + 1";
      if (row[1].equals("BC")) {
        Object old = b.row("SELECT c_data FROM tpcc_customer" + CUSTOMER, cw, cd, c)[0];
        String data = List.of(c, cd, cw, d, w, amount) + " " + old;
        b.write(
            update + ", c_data = ?" + CUSTOMER,
            balance,
            amount,
            data.substring(0, Math.min(data.length(), 500)),
            cw,
            cd,
            c);
      } else {
        b.write(update + CUSTOMER, balance, amount, cw, cd, c);
      }
      b.write(
          "INSERT INTO tpcc_history (h_c_w_id, h_c_d_id, h_c_id, h_w_id, h_d_id, h_date, h_amount,"
              + " h_data) VALUES (?, ?, ?, ?, ?, ?, ?, ?)",
          cw,
          cd,
          c,
          w,
          d,
          now(),
          amount,
          warehouse + "    " + district);
      b.finish();
    }
  }

  private void orderStatus() throws SQLException {
    try (Transaction.Branch b = t.branch(ORDERS, false)) {
      int c = customer(b, w, d);
      b.row("SELECT c_balance, c_first, c_middle, c_last FROM tpcc_customer" + CUSTOMER, w, d, c);
      Object o =
          b.row(
                  "SELECT o_id, o_carrier_id, o_entry_d FROM tpcc_order WHERE o_w_id = ? AND o_d_id"
                      + " = ? AND o_c_id = ? ORDER BY o_id DESC LIMIT 1",
                  w,
                  d,
                  c)[0];
      b.rows(
          "SELECT ol_i_id, ol_supply_w_id, ol_quantity, ol_amount, ol_delivery_d FROM"
              + " tpcc_order_line"
              + LINES,
          w,
          d,
          o);
      b.finish();
    }
  }

  private void delivery() throws SQLException {
    int carrier = random(1, 10);
    String where = " WHERE no_w_id = ? AND no_d_id = ?";
    try (Transaction.Branch b = t.branch(ORDERS, true)) {
      for (int district = 1; district <= DISTRICTS; district++) {
        List<Object[]> oldest =
            b.rows(
                "SELECT no_o_id FROM tpcc_new_order"
                    + where
                    + " ORDER BY no_o_id LIMIT 1 FOR UPDATE",
                w,
                district);
        if (oldest.isEmpty()) continue;
        Object o = oldest.get(0)[0];
        b.write("DELETE FROM tpcc_new_order" + where + " AND no_o_id = ?", w, district, o);
        Object c = b.row("SELECT o_c_id FROM tpcc_order" + ORDER, w, district, o)[0];
        b.write("UPDATE tpcc_order SET o_carrier_id = ?" + ORDER, carrier, w, district, o);
        b.write("UPDATE tpcc_order_line SET ol_delivery_d = ?" + LINES, now(), w, district, o);
        Object total =
            b.row("SELECT SUM(ol_amount) FROM tpcc_order_line" + LINES, w, district, o)[0];
        b.write(
            "UPDATE tpcc_customer SET c_balance = c_balance + ?, c_delivery_cnt = c_delivery_cnt +"
                + " 1"
                + CUSTOMER,
            total,
            w,
            district,
            c);
      }
      b.finish();
    }
  }

  private void stockLevel() throws SQLException {
    String items;
    try (Transaction.Branch b = t.branch(ORDERS, false)) {
      int o = (int) b.row("SELECT d_next_o_id FROM tpcc_district" + DISTRICT, w, d)[0];
      List<Object[]> sold =
          b.rows(
              "SELECT DISTINCT ol_i_id FROM tpcc_order_line WHERE ol_w_id = ? AND ol_d_id = ? AND"
                  + " ol_o_id < ? AND ol_o_id >= ?",
              w,
              d,
              o,
              o - 20);
      items = sold.stream().map(row -> row[0].toString()).collect(Collectors.joining(", "));
      b.finish();
    }
    try (Transaction.Branch b = t.branch(STOCK, false)) {
      b.row(
          "SELECT COUNT(*) FROM tpcc_stock WHERE s_w_id = ? AND s_quantity < ? AND s_i_id IN ("
              + items
              + ")",
          w,
          random(10, 20));
      b.finish();
    }
  }
}
