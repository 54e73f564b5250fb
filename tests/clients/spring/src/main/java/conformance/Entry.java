package conformance;

import com.baomidou.mybatisplus.annotation.IdType;
import com.baomidou.mybatisplus.annotation.TableId;
import jakarta.persistence.Entity;
import jakarta.persistence.Id;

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

  public Long getId() {
    return id;
  }
}
