package conformance;

import com.baomidou.mybatisplus.annotation.IdType;
import com.baomidou.mybatisplus.annotation.TableId;
import jakarta.persistence.Entity;
import jakarta.persistence.EntityManager;
import jakarta.persistence.Id;
import jakarta.persistence.PersistenceContext;
import org.springframework.stereotype.Component;

/** A row, for JPA and for MyBatis-Plus. */
@Entity
public class Entry {
  @Id
  @TableId(type = IdType.INPUT)
  private Long id;

  protected Entry() {}

  Entry(long id) {
    this.id = id;
  }

  /** Stores entries by JPA. */
  @Component
  static class Store {
    @PersistenceContext EntityManager jpa;
  }

  public Long getId() {
    return id;
  }
}
