// What tools/build_jaeger.sh builds: Jaeger 2 for the tests. Release 1.75.0 of the module is Jaeger 2.12. go.sum pins its dependencies.
module meshfold.example/jaeger

go 1.27

require github.com/jaegertracing/jaeger v1.75.0

replace github.com/Shopify/sarama => github.com/Shopify/sarama v1.33.0
