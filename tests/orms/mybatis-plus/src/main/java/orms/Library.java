package orms;

import com.baomidou.mybatisplus.annotation.IdType;
import com.baomidou.mybatisplus.annotation.TableField;
import com.baomidou.mybatisplus.annotation.TableId;
import com.baomidou.mybatisplus.core.mapper.BaseMapper;
import java.util.ArrayList;
import java.util.List;
import org.apache.ibatis.annotations.Insert;
import org.apache.ibatis.annotations.Many;
import org.apache.ibatis.annotations.Param;
import org.apache.ibatis.annotations.Result;
import org.apache.ibatis.annotations.ResultMap;
import org.apache.ibatis.annotations.Results;
import org.apache.ibatis.annotations.Select;
import org.apache.ibatis.annotations.Update;

/** The tables of loads.sql, and their mappers. */
public final class Library {
  private Library() {}

  public static class Noted {
    @TableId(type = IdType.INPUT)
    Integer id;

    String note;

    /** The objects that were loaded with it. */
    @TableField(exist = false)
    List<Noted> related = new ArrayList<>();
  }

  public static class Book extends Noted {
    Integer authorId;
    String genre;
  }

  public static class Receipt extends Noted {}

  public interface Receipts extends BaseMapper<Receipt> {}

  public interface Books extends BaseMapper<Book> {
    @Update(
        """
        <script>UPDATE book SET note = CASE id \
        <foreach collection="books" item="book">WHEN #{book.id} THEN #{book.note} </foreach> END WHERE id IN \
        <foreach collection="books" item="book" open="(" separator="," close=")">#{book.id}</foreach></script>\
        """)
    void updateNotes(@Param("books") List<Book> books);

    @Insert(
        """
        <script>INSERT INTO book (id, author_id, note) VALUES \
        <foreach collection="books" item="book" separator=",">(#{book.id}, #{book.authorId}, #{book.note})</foreach> \
        ${onConflict}</script>\
        """)
    void upsert(@Param("books") List<Book> books, @Param("onConflict") String onConflict);
  }

  /** MyBatis-Plus generates no joins, so applications write them in result maps. */
  public interface Relations {
    @Results(
        id = "noted",
        value = {
          @Result(property = "id", column = "id", id = true),
          @Result(property = "note", column = "note")
        })
    @Select("SELECT * FROM book WHERE author_id = #{id}")
    List<Noted> booksOf(int id);

    @Result(property = "id", column = "id", id = true)
    @Result(property = "related", column = "id", many = @Many(select = "booksOf"))
    @Select("SELECT * FROM author WHERE name = #{name}")
    List<Noted> authorThenBooks(String name);

    @Results(
        id = "joined",
        value = {
          @Result(property = "id", column = "id", id = true),
          @Result(property = "note", column = "note"),
          @Result(
              property = "related",
              many = @Many(resultMap = "noted", columnPrefix = "related_"))
        })
    @Select(
        """
        SELECT a.*, b.id AS related_id, b.note AS related_note \
        FROM author a LEFT JOIN book b ON b.author_id = a.id WHERE a.id = #{id}\
        """)
    List<Noted> authorWithBooks(int id);

    @ResultMap("joined")
    @Select(
        """
        SELECT b.*, l.id AS related_id, l.note AS related_note FROM book b \
        LEFT JOIN book_label bl ON bl.book_id = b.id LEFT JOIN label l ON l.id = bl.label_id \
        WHERE b.genre = #{genre}\
        """)
    List<Noted> booksWithLabels(String genre);

    @ResultMap("joined")
    @Select(
        """
        SELECT a.*, b.id AS related_id, b.note AS related_note \
        FROM (SELECT * FROM author ORDER BY id LIMIT #{size}) a LEFT JOIN book b ON b.author_id = a.id\
        """)
    List<Noted> pageOfAuthorsWithBooks(int size);

    @ResultMap("joined")
    @Select(
        """
        SELECT j.*, b.id AS related_id, b.note AS related_note FROM job j JOIN book b ON b.id = j.book_id \
        WHERE ${condition} ${lock}\
        """)
    List<Noted> jobWithBook(@Param("condition") String condition, @Param("lock") String lock);
  }
}
