from django.db import models


class Author(models.Model):
    name = models.CharField(max_length=50, unique=True)
    karma = models.IntegerField(default=0)


class Tag(models.Model):
    name = models.CharField(max_length=50, unique=True)


class Post(models.Model):
    author = models.ForeignKey(Author, models.CASCADE, related_name="posts")
    editor = models.ForeignKey(Author, models.SET_NULL, null=True, related_name="+")
    title = models.CharField(max_length=50)
    price = models.DecimalField(max_digits=8, decimal_places=2, default=0)
    extra = models.JSONField(default=dict)
    tags = models.ManyToManyField(Tag)


class Review(Post):
    stars = models.IntegerField()


class Comment(models.Model):
    post = models.ForeignKey(Post, models.CASCADE, related_name="comments")
    text = models.TextField()


class Token(models.Model):
    id = models.UUIDField(primary_key=True)
    expires = models.DateTimeField()
