package orms;

import jakarta.persistence.CascadeType;
import jakarta.persistence.Column;
import jakarta.persistence.ElementCollection;
import jakarta.persistence.Entity;
import jakarta.persistence.GeneratedValue;
import jakarta.persistence.GenerationType;
import jakarta.persistence.Id;
import jakarta.persistence.ManyToMany;
import jakarta.persistence.ManyToOne;
import jakarta.persistence.OneToMany;
import jakarta.persistence.Version;
import java.math.BigDecimal;
import java.util.ArrayList;
import java.util.List;
import org.hibernate.annotations.OnDelete;
import org.hibernate.annotations.OnDeleteAction;

/** The entities. Their lists are stored in tables without a key. */
final class Model {
  private Model() {}

  @Entity(name = "Author")
  public static class Author {
    @Id
    @GeneratedValue(strategy = GenerationType.IDENTITY)
    Long id;

    @Column(unique = true)
    String name;

    int karma;

    @ElementCollection List<String> aliases = new ArrayList<>();
  }

  @Entity(name = "Tag")
  public static class Tag {
    @Id Long id;
    String name;
  }

  @Entity(name = "Post")
  public static class Post {
    /** On MySQL, this default uses a table with one row and no key. */
    @Id @GeneratedValue Long id;

    @Version int version;
    String title;
    BigDecimal price = BigDecimal.ONE;
    @ManyToOne Author author;
    @ManyToMany List<Tag> tags = new ArrayList<>();

    @OneToMany(mappedBy = "post", cascade = CascadeType.ALL, orphanRemoval = true)
    List<Note> notes = new ArrayList<>();
  }

  @Entity(name = "Note")
  public static class Note {
    @Id Long id;
    String body;

    @ManyToOne
    @OnDelete(action = OnDeleteAction.CASCADE)
    Post post;
  }

  static Author author(String name, String... aliases) {
    var author = new Author();
    author.name = name;
    author.aliases.addAll(List.of(aliases));
    return author;
  }

  static Tag tag(long id, String name) {
    var tag = new Tag();
    tag.id = id;
    tag.name = name;
    return tag;
  }

  static Post post(Author author, long noteId, Tag... tags) {
    var post = new Post();
    post.title = author.name;
    post.author = author;
    post.tags.addAll(List.of(tags));
    var note = new Note();
    note.id = noteId;
    note.body = "first";
    note.post = post;
    post.notes.add(note);
    return post;
  }
}
